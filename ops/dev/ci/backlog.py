"""Remembers the slow suites whose turn has come and that have not passed since."""

import os
from pathlib import Path

from rotation import Suite


class Backlog:
    """A file with one name in each line, the oldest first. It is outside of the checkout, because each run of CI has a new one."""

    def __init__(self, suites: list[Suite], file: Path | None = None) -> None:
        cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
        self._file = file or cache / "kvkeep/suites-due"
        names = self._file.read_text().split() if self._file.exists() else []
        known = {suite.name: suite for suite in suites}
        self.suites = [known[name] for name in names if name in known]

    def add(self, share: list[Suite]) -> None:
        self.suites += [suite for suite in share if suite not in self.suites]
        self._write()

    def remove(self, passed: Suite) -> None:
        self.suites = [suite for suite in self.suites if suite != passed]
        self._write()

    def _write(self) -> None:
        self._file.parent.mkdir(parents=True, exist_ok=True)
        partial = self._file.with_suffix(f".{os.getpid()}")
        partial.write_text("".join(f"{suite.name}\n" for suite in self.suites))
        partial.replace(self._file)
