"""The record of a sequence, and the guarantees that it can find broken."""

import time
from collections import Counter
from dataclasses import dataclass, field

from testbed.sequences import Violation

FOREIGN_RIGHTS = "a call has another's rights"
NEEDS_HELLO = "a call with a valid token fails with hello_required"
WRONG_CODE = "a call ends with the wrong code"
NOT_MENDED = "the documented retries do not mend a failure"
WRONG_CONTENT = "a reply differs from what was stored"
LOST = "something that was acknowledged is missing"

SHOWN_REPETITIONS = 4


def require(condition: object, rule: str, details: object) -> None:
    if not condition:
        raise Violation(rule, str(details))


@dataclass
class Journal:
    lines: list[tuple[float, str]] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    """The names have the form `topic: case`."""
    violations: list[Violation] = field(default_factory=list)

    def note(self, line: str, *counted: str) -> None:
        self.lines.append((time.monotonic(), line))
        self.counts.update(counted)

    def history(self) -> list[str]:
        """Leaves out the hundreds of lines of a call that keeps failing."""
        texts = [text for _, text in self.lines]
        return [
            f"{at - self.lines[0][0]:7.3f} {text}"
            for index, (at, text) in enumerate(self.lines)
            if texts[max(0, index - 2 * SHOWN_REPETITIONS) : index].count(text) < SHOWN_REPETITIONS
        ]
