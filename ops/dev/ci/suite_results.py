"""A record of the last result of each suite. The release check commits its record, and CI keeps another in its cache."""

import json
import os
import sys
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path


@dataclass(frozen=True)
class Result:
    passed: bool
    content: str
    """The digest of what the suite depended on."""
    ended: str
    """The time in UTC, in a form that sorts."""
    minutes: float
    failures: int
    """How often the suite has failed on this content. A later pass does not hide them."""


class Record:
    def __init__(self, file: Path) -> None:
        self.file = file
        self.results = self._read()

    def _read(self) -> dict[str, Result]:
        if not self.file.exists():
            return {}
        try:
            return {name: Result(**fields) for name, fields in json.loads(self.file.read_bytes()).items()}
        except (ValueError, TypeError, AttributeError) as error:
            sys.exit(f"kvkeep: {self.file} is no record of suites ({error}). Restore it, or delete it to begin anew")

    def on_content(self, name: str, digest: str) -> Result | None:
        result = self.results.get(name)
        return result if result and result.content == digest else None

    def add(self, name: str, digest: str, passed: bool, minutes: float) -> None:
        # Another run may have added results while this suite ran.
        self.results = self._read()
        before = self.on_content(name, digest)
        failures = before.failures if before else 0
        if not passed:
            failures += 1
        ended = datetime.now(UTC).strftime("%Y-%m-%d %H:%M:%S")
        self.results[name] = Result(passed, digest, ended, round(minutes, 1), failures)
        self._write()

    def _write(self) -> None:
        # One line for each suite keeps a diff readable.
        lines = [f"  {json.dumps(name)}: {json.dumps(asdict(self.results[name]))}" for name in sorted(self.results)]
        self.file.parent.mkdir(parents=True, exist_ok=True)
        partial = self.file.with_suffix(f".{os.getpid()}")
        partial.write_text("{\n" + ",\n".join(lines) + "\n}\n")
        partial.replace(self.file)
