"""A chat in which every tenth answer is regenerated."""

from collections.abc import Iterator

from inputs import user
from plain_api import PlainApi


def chat(api: PlainApi, turns: int, resends: bool, **fields: object) -> Iterator[dict]:
    """Yields the response with which each turn ends."""
    history = []
    last = None
    for turn in range(1, turns + 1):
        question = user(f"Question {turn}: " + "word " * 30)
        for _ in range(2 if turn % 10 == 0 else 1):
            response = api.ask(history + question, **fields) if resends else api.ask(question, last, **fields)
        history += question + response["output"]
        last = response
        yield response
