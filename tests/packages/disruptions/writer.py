"""An engine that keeps appending to durable sessions, and remembers what was acknowledged."""

import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Self

import kvkeep
from clusters.health import BLOCK_BYTES, check_session, next_turn
from engine import SHARED, Engine
from guarantees import require
from model import State
from testbed import eventually

PAUSE_S = 0.1
TURNS_OF_A_SESSION = 10
PATIENCE_S = 120


class Writer:
    def __init__(self, endpoints: list[str], seed: int) -> None:
        self.appends = 0
        self.failures: list[str] = []
        self.failed_kinds = Counter[str]()
        self._endpoints = endpoints
        self._draw = random.Random(seed)
        self._acknowledged: dict[str, State] = {}
        self._unanswered: dict[str, State] = {}
        """A failed append may have taken effect, so it is repeated before any other."""
        self._ends = threading.Event()
        self._pool = ThreadPoolExecutor(1)

    def __enter__(self) -> Self:
        self._running = self._pool.submit(self._run)
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()

    def await_appends(self, count: int = 2) -> None:
        """The first of them may have begun before this call."""
        wanted = self.appends + count
        try:
            eventually(lambda: self.appends >= wanted or self._running.done(), PATIENCE_S, "appends succeed")
        except AssertionError as error:
            error.add_note(f"the last failures: {self.failures[-3:]}")
            raise
        if self._running.done():
            self._running.result()

    def stop_and_check(self) -> None:
        """Reads every session through each server. Doing so any earlier would make copies that hide a loss."""
        self.await_appends()
        self._stop()
        require(self._acknowledged, "the load has stored sessions", self.failures)
        for endpoint in self._endpoints:
            with Engine(endpoint, BLOCK_BYTES) as engine:
                for name, state in self._acknowledged.items():
                    check_session(engine, name, [state, self._unanswered.get(name, state)], PATIENCE_S)

    def _stop(self) -> None:
        self._ends.set()
        self._pool.shutdown()
        self._running.result()

    def _run(self) -> None:
        with Engine(",".join(self._endpoints), BLOCK_BYTES) as engine:
            engine.connect(SHARED)
            while not self._ends.wait(PAUSE_S):
                self._append(engine)

    def _append(self, engine: Engine) -> None:
        # Older sessions rest, because an append would restore their missing copies.
        name = f"chat-{self.appends // TURNS_OF_A_SESSION}"
        if name not in self._unanswered:
            self._unanswered[name] = next_turn(self._acknowledged.get(name, State()), self._draw)
        try:
            engine.append(engine.open(name, is_private=False), name, self._unanswered[name])
        except kvkeep.Error as error:
            self.failures.append(f"{time.strftime('%X')} {name}: {error.kind}: {error}")
            self.failed_kinds[error.kind] += 1
            return
        self._acknowledged[name] = self._unanswered.pop(name)
        self.appends += 1
