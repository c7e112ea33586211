"""Texts with unique marks, by which any piece of them is recognized in a prompt, an export or a database's file."""

import itertools
import re

TOKEN_BYTES = 4
MESSAGE_TOKENS = 4
PIECE_TOKENS = 50


def marks_in(value: object) -> set[str]:
    # Base64 has no `#`, so no encrypted item seems to contain a mark.
    return set(re.findall(r"#\d{5}#", value.decode("latin-1") if isinstance(value, bytes) else str(value)))


def tokens_in(text: str) -> int:
    return -(-len(text.encode()) // TOKEN_BYTES)


class Writer:
    def __init__(self) -> None:
        self.numbers = itertools.count()

    def mark(self) -> str:
        return f"#{next(self.numbers):05}#"

    def text(self, tokens: int, word: str = "and ") -> str:
        """`word` is one token. Each mark stands twice, so that a text that is split loses none."""
        sizes = [min(PIECE_TOKENS, tokens - done) for done in range(0, tokens, PIECE_TOKENS)]
        return "".join(f"{self.mark()} " * 2 + word * (size - 4) for size in sizes)
