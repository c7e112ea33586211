"""One file to which all processes of a seed append their calls, so that it also has those during which they froze or died."""

import json
import math
import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from .prefixes import Prefix

OK = "ok"


@dataclass
class Call:
    actor: str
    kind: str
    """`lookup`, `get`, `put`, `save`, or that of another call."""
    began: float
    name: str = ""
    """Of the prefix or the session."""
    size: int = 0
    """In blocks, or in tokens for a session."""
    retention: str = ""
    """Of a put: `cached`, `keep` or `durable`."""
    ended: float = math.inf
    outcome: str = OK
    """Otherwise the kind of the error, or the reason of a miss that the cache's content does not explain."""
    details: str = ""

    @property
    def prefix(self) -> Prefix:
        return Prefix(self.name, self.size)

    @property
    def has_succeeded(self) -> bool:
        return self.ended < math.inf and self.outcome == OK

    def fail(self, outcome: str, details: object = "") -> None:
        self.outcome = outcome
        self.details = str(details)

    def __str__(self) -> str:
        what = f"{self.actor}: {self.retention} {self.kind} of {self.name} ({self.size})"
        return f"{what} took {self.ended - self.began:.3f} s from {self.began:.3f}: {self.outcome} {self.details}"


class JournalWriter:
    def __init__(self, path: Path, actor: str) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND)
        self._actor = actor
        self._numbers = count()

    def _write(self, what: str, value: object) -> None:
        os.write(self._file, json.dumps([self._actor, what, value]).encode() + b"\n")

    @contextmanager
    def call(self, kind: str, name: str = "", size: int = 0, retention: str = "") -> Iterator[Call]:
        number = next(self._numbers)
        call = Call(self._actor, kind, time.monotonic(), name, size, retention)
        self._write("call", [number, vars(call)])
        yield call
        call.ended = time.monotonic()
        self._write("call", [number, vars(call)])

    def count(self, name: str, times: int = 1) -> None:
        self._write("count", {name: times})

    def violation(self, text: str) -> None:
        self._write("violation", text)


@dataclass
class Journal:
    path: Path
    counts: Counter[str] = field(default_factory=Counter)
    violations: list[str] = field(default_factory=list)
    _calls: dict[tuple[str, int], Call] = field(default_factory=dict)
    _read_bytes: int = 0

    def read(self) -> list[Call]:
        """Reads the new lines, and returns the calls that have ended in them."""
        with self.path.open("rb") as file:
            file.seek(self._read_bytes)
            *lines, _unfinished = file.read().split(b"\n")
        ended = []
        for line in lines:
            self._read_bytes += len(line) + 1
            actor, what, value = json.loads(line)
            if what == "count":
                self.counts.update(value)
            elif what == "violation":
                self.violations.append(f"{actor}: {value}")
            else:
                call = self._calls[actor, value[0]] = Call(**value[1])
                ended += [call] if call.ended < math.inf else []
        return ended

    @property
    def calls(self) -> list[Call]:
        return list(self._calls.values())
