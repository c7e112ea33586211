"""What the gateway has acknowledged, and to whom it belongs."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from .marks import MESSAGE_TOKENS, marks_in, tokens_in

ALIAS = "-hashed"
"""Ends the second name of a person."""


@dataclass(eq=False)
class Entry:
    """An item of a history. Histories that share an item share this object."""

    item: dict
    marks: set[str]
    tokens: int
    file: File | None = None

    @classmethod
    def of(cls, item: dict, text: str, file: File | None = None) -> Entry:
        return cls(item, marks_in(text), MESSAGE_TOKENS + tokens_in(text), file)


def marks_of(entries: Iterable[Entry]) -> set[str]:
    return set().union(*(entry.marks for entry in entries))


@dataclass(eq=False)
class Thread:
    names: set[str]
    conversation: str | None = None
    points: list[Point] = field(default_factory=list)


@dataclass(eq=False)
class Point:
    """A history from which a chat can continue."""

    thread: Thread | None = None
    response: str | None = None
    entries: tuple[Entry, ...] = ()
    calls: tuple[str, ...] = ()
    """The ids of the calls that wait for their results."""
    remembered: frozenset[str] = frozenset()
    """The marks since the last summary that was reported as incomplete."""


@dataclass(eq=False)
class File:
    id: str
    text: str
    purpose: str
    uploader: set[str]
    uses: list[tuple[set[str], Thread]] = field(default_factory=list)
    """The names in each request, and its thread, whose user may be named only later."""

    def belongs_to(self, name: str) -> bool | None:
        """Returns `None` if others may have brought it too, so that either answer is right."""
        users = [names | thread.names for names, thread in self.uses]
        if self.uploader or self.purpose != "user_data" or not any(name in names for names in users):
            return name in self.uploader
        own = {name.removesuffix(ALIAS), name.removesuffix(ALIAS) + ALIAS}
        if all(name in names and names <= own for names in users):
            return True
        return False if any(names - own and name not in names | thread.names for names, thread in self.uses) else None


@dataclass
class Ledger:
    threads: list[Thread] = field(default_factory=list)
    files: list[File] = field(default_factory=list)

    def entries(self) -> set[Entry]:
        return {entry for thread in self.threads for point in thread.points for entry in point.entries}

    def marks(self) -> set[str]:
        return marks_of(self.entries()) | marks_in([file.text for file in self.files])

    def responses(self) -> list[str]:
        return [point.response for thread in self.threads for point in thread.points if point.response]
