"""What all clients do: they load a prefix, store one, and pause, until they are told otherwise."""

import math
import random
from abc import ABC, abstractmethod
from contextlib import AbstractContextManager
from dataclasses import dataclass
from multiprocessing.connection import Connection

from .cast import ORDINARY_BYTES, Role
from .journal import Call, JournalWriter
from .prefixes import Prefix

HEALTHY_SECONDS = 20
"""The deadline of healthy clients, which only a call that waits for a frozen one can reach."""
PATIENT_SECONDS = 120
"""That of a victim which does not give up. It outlasts the seed, so that it frees nothing."""
OVERSLEPT_SECONDS = 0.5
"""This deadline tends to pass while the reply waits for a frozen victim."""
PAUSE_SECONDS = 0.3
HOT_PREFIXES = 4
RETENTIONS = ["cached", "cached", "cached", "keep", "keep", "durable"]
MISSES = {None, "never_stored", "evicted", "incomplete", "pending", "removed"}
"""The reasons for which a working cache lacks a block."""


@dataclass(frozen=True)
class Patience:
    deadline: float
    cancel_after: float | None = None


def hot_prefix(seed: int, number: int, blocks: int) -> Prefix:
    return Prefix(f"{seed}-hot-{number}", blocks)


class Actor(ABC):
    """Obeys these commands between two rounds, and answers each when it is done:

    | `store`, prefix | stores a prefix with `keep`, and loads it |
    | `trap`, kind, prefix | begins a call of that kind, but first answers and waits for any further message |
    | `rest` | makes no more calls, but stays connected |
    """

    def __init__(self, role: Role, journal: JournalWriter, commands: Connection) -> None:
        self.role = role
        self.model = role.model
        self.journal = journal
        self.draw = random.Random(f"{role.seed} {role.name}")
        # The ranks of an engine serve the same requests.
        self._requests = random.Random(f"{role.seed} {role.client} requests")
        self._commands = commands
        self._trap: str | None = None
        self._is_trapped = False
        self.rounds = 0

    @abstractmethod
    def load(self, prefix: Prefix) -> None:
        """Looks up a prefix, and verifies what it has found."""

    @abstractmethod
    def store(self, prefix: Prefix, retention: str) -> None: ...

    @abstractmethod
    def check_memory(self) -> None:
        """Checks that nothing has written to this process since its last call."""

    def run(self) -> None:
        self._commands.send("started")
        while True:
            while not self._commands.poll(self.draw.uniform(0, 2 * PAUSE_SECONDS)):
                self.round()
            match self._commands.recv():
                case "store", prefix:
                    self.store(prefix, "keep")
                    self.load(prefix)
                    self._commands.send("stored")
                case "trap", kind, prefix:
                    self._walk_into_trap(kind, prefix)
                case ("rest",):
                    break
        self._commands.send("resting")
        self._commands.recv()
        self.check_memory()
        self._commands.send("checked")

    def round(self) -> None:
        self.rounds += 1
        draw = self._requests
        blocks = self.model.blocks_in(draw.choice(ORDINARY_BYTES))
        hot = hot_prefix(self.role.seed, draw.randrange(HOT_PREFIXES), blocks)
        own = Prefix(f"{self.role.seed}-{self.role.client}-{self.rounds}", blocks)
        self.load(draw.choice([hot, draw.choice(self.role.cold).first(blocks)]))
        self.store(draw.choice([hot, own, own]), draw.choice(RETENTIONS))

    def begin(self, kind: str, prefix: Prefix) -> None:
        """Does something that includes a call of this kind."""
        if kind == "put":
            self.store(prefix, self.draw.choice(RETENTIONS))
        else:
            self.load(prefix)

    def _walk_into_trap(self, kind: str, prefix: Prefix) -> None:
        self._trap = kind
        self._is_trapped = True
        self.begin(kind, prefix)
        # For example, a lookup that finds nothing leads to no get.
        self._wait_in_trap(kind)
        self._is_trapped = False

    def _wait_in_trap(self, kind: str) -> None:
        if kind == self._trap:
            self._trap = None
            self._commands.send("ready")
            self._commands.recv()

    def call(self, kind: str, name: str = "", size: int = 0, retention: str = "") -> AbstractContextManager[Call]:
        self._wait_in_trap(kind)
        return self.journal.call(kind, name, size, retention)

    def patience(self) -> Patience:
        if self.role.is_healthy:
            return Patience(HEALTHY_SECONDS)
        if self._is_trapped:
            is_overslept = self.draw.random() < 0.3
            return Patience(OVERSLEPT_SECONDS if is_overslept else PATIENT_SECONDS)
        brief = math.exp(self.draw.uniform(math.log(0.001), math.log(0.03)))
        return self.draw.choice([Patience(PATIENT_SECONDS), Patience(brief), Patience(PATIENT_SECONDS, brief / 4)])
