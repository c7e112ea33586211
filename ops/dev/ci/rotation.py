"""Chooses the slow suites for a commit. Nothing here depends on the clock or the machine."""

import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

SHARES = 11
TEST_MINUTES = 10
"""The time of `make test` after `make debug`, on a machine on which the suites take the times in suites.toml."""
SHARE_MINUTES = 35
"""The longest share, which fits into the 70 minutes of .ci/run on such a machine."""
LANDING_SECONDS = 3 * 3600
"""Git does not record which commits landed together, so those within this time count as one landing."""


@dataclass(frozen=True)
class Suite:
    name: str
    run: str
    minutes: float
    share: int | None
    """`None`: it runs every time."""
    paths: list[str]

    def is_touched_by(self, files: Iterable[str]) -> bool:
        patterns = [*self.paths, *(word for word in self.run.split() if word.endswith(".py"))]
        return any(fnmatch(file, pattern) for file in files for pattern in patterns)


def read_suites() -> list[Suite]:
    tables = tomllib.loads(Path(__file__).with_name("suites.toml").read_text())
    return [Suite(name, **{"share": None} | table) for name, table in tables.items()]


def turn_of(commit_times: Iterable[int], named: Mapping[int, int]) -> int:
    """Returns a number whose remainder is the share that is due. It advances by one with each landing, where a hash of the
    commit would repeat some shares and miss others. The commits at the times in `named` set it, and begin a landing."""
    turn = 0
    began = None
    for time in sorted(commit_times):
        if time in named or began is None or time - began > LANDING_SECONDS:
            turn = named.get(time, turn + 1)
            began = time
    return turn


def due(suites: list[Suite], turn: int) -> list[Suite]:
    """Returns a share. A slow machine only has time for its first suites, so each cycle begins with another one."""
    cycle, share = divmod(turn, SHARES)
    chosen = [suite for suite in suites if suite.share == share]
    first = cycle % max(len(chosen), 1)
    return chosen[first:] + chosen[:first]


def touched(suites: list[Suite], changed: list[str]) -> list[Suite]:
    """Returns the shortest first, so that as many as possible fit into the time that is left."""
    return sorted((suite for suite in suites if suite.is_touched_by(changed)), key=lambda suite: suite.minutes)
