"""A record of the last results of each suite. The release check commits its record, and CI keeps another in its cache."""

import json
import os
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

KEPT_RESULTS = 8
"""For each suite."""


@dataclass(frozen=True)
class Result:
    suite: str
    passed: bool
    ended: str
    """The time in UTC, in a form that sorts."""
    minutes: float
    content: str
    """The digest of all that the suite depended on."""
    code: str
    """The digest of the code alone, so that an edit of the manual does not hide a failure."""


class Record:
    """A file with one result in each line, so that git can merge the results of two machines."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.results = self._read()
        """The oldest first."""

    def _read(self) -> list[Result]:
        lines = self._file.read_bytes().splitlines() if self._file.exists() else []
        results = []
        for number, line in enumerate(lines, 1):
            try:
                results += [Result(**json.loads(line))] if line.strip() else []
            except (ValueError, TypeError) as error:
                sys.exit(
                    f"kvkeep: line {number} of {self._file} is no result of a suite ({error}). Correct or delete it"
                )
        return sorted(dict.fromkeys(results), key=lambda result: result.ended)

    def of(self, suite: str) -> list[Result]:
        return [result for result in self.results if result.suite == suite]

    def on_content(self, suite: str, digest: str) -> Result | None:
        """Returns the last result on this content."""
        return next((result for result in reversed(self.of(suite)) if result.content == digest), None)

    def add(self, result: Result) -> None:
        # Another run may have added results while this suite ran.
        self.results = [*self._read(), result]
        for dropped in self.of(result.suite)[:-KEPT_RESULTS]:
            self.results.remove(dropped)
        self._file.parent.mkdir(parents=True, exist_ok=True)
        partial = self._file.with_suffix(f".{os.getpid()}")
        partial.write_text("".join(f"{json.dumps(asdict(each))}\n" for each in self.results))
        partial.replace(self._file)
