"""The simulated time. It stands still while a background thread can run, so other load hardly changes a result."""

from __future__ import annotations

import contextlib
import heapq
import itertools
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from time import monotonic as real_time
from time import sleep as real_sleep
from typing import NamedTuple

import greenlet
import kvkeep

from .machine import Machine


def _is_engine_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


class _Wait(NamedTuple):
    moment: float
    is_over: Callable[[], object]


class Clock:
    """Replaces `time.monotonic` and the waits of the engine's thread, which alone advances it."""

    def __init__(self, machine: Machine, charges_cpu: bool) -> None:
        """`charges_cpu`: the CPU time of the engine's thread takes simulated time."""
        self._machine = machine
        self._charges_cpu = charges_cpu
        self.is_paced = False
        """Never run faster than real time, on which the time limits of the SDK and the server depend."""
        self._actions: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._cpu = self._cpu_at_last_wait = 0.0
        self._counts_since: float | None = None
        self._turns: greenlet.greenlet | None = None
        """Gives several engines their turns."""
        machine.set_time(real_time())
        self._replace_waits()

    def cpu_seconds(self) -> float:
        """Returns the CPU time of the engine's thread within `counting(True)`."""
        is_running = self._counts_since is not None and _is_engine_thread()
        return self._cpu + (time.thread_time() - (self._counts_since or 0) if is_running else 0)

    @contextlib.contextmanager
    def counting(self, counts: bool) -> Iterator[None]:
        """Tells the engine's work from that of the simulation."""
        if not self._charges_cpu:
            yield
            return
        counted = self._counts_since is not None
        self._cpu = self.cpu_seconds()
        self._counts_since = time.thread_time() if counts else None
        try:
            yield
        finally:
            self._cpu = self.cpu_seconds()
            self._counts_since = time.thread_time() if counted else None

    def now(self) -> float:
        """The engine's thread is ahead of the machine by its CPU time since it last waited."""
        ahead = self.cpu_seconds() - self._cpu_at_last_wait if self._charges_cpu else 0
        return float(self._machine.host.now + ahead)

    def at(self, moment: float, action: Callable[[], object]) -> None:
        heapq.heappush(self._actions, (moment, next(self._order), action))

    def sleep(self, seconds: float) -> None:
        self.wait_until(self.now() + seconds)

    def wait_until(self, moment: float, is_over: Callable[[], object] = lambda: False) -> None:
        if self._turns not in (None, greenlet.getcurrent()):
            self._turns.switch(_Wait(moment, is_over))
            return
        with self.counting(False):
            host = self._machine.host
            earliest = self.now()
            moment = max(moment, earliest)
            self._cpu_at_last_wait = self._cpu
            offset = real_time() - host.now
            while True:
                due = max(self._machine.settle(), host.now + host.tick)
                if host.now >= earliest and (is_over() or host.now >= moment):
                    return
                stop = min(due, earliest if host.now < earliest else moment)
                if self.is_paced:
                    real_sleep(max(0, stop + offset - real_time()))
                self._move_to(stop)

    def together(self, engines: Sequence[Callable[[], object]]) -> Callable[[Callable[[], object]], None]:
        """From here on, the endless loops of several engines take turns, each until it waits, and waits end with a tick.

        Returns a function that runs them until a condition holds."""
        host = self._machine.host
        self._turns = greenlet.getcurrent()
        loops = [greenlet.greenlet(loop) for loop in engines]
        waits = [_Wait(host.now, bool) for _ in loops]

        def run_until(is_over: Callable[[], object]) -> None:
            while True:
                for number, loop in enumerate(loops):
                    if waits[number].moment <= host.now or waits[number].is_over():
                        self._machine.engine = number
                        waits[number] = loop.switch()
                if is_over():
                    return
                due = min(self._machine.settle(), self._actions[0][0] if self._actions else math.inf)
                for wait in waits:
                    due = host.now if wait.is_over() else min(due, wait.moment)
                self._move_to(max(due, host.now + host.tick))

        return run_until

    def _move_to(self, stop: float) -> None:
        while self._actions and self._actions[0][0] <= stop:
            moment, _, action = heapq.heappop(self._actions)
            self._machine.set_time(max(moment, self._machine.host.now))
            action()
        self._machine.set_time(stop)

    def _replace_waits(self) -> None:
        real_wait = kvkeep.Namespace.wait

        def wait(
            namespace: kvkeep.Namespace, queue: int = 0, max: int = 64, timeout: float = 1.0
        ) -> list[kvkeep.Completion]:
            if not _is_engine_thread():
                return real_wait(namespace, queue, max, timeout)
            found = namespace.poll(queue, max)

            def has_arrived() -> bool:
                found.extend(namespace.poll(queue, max))
                return bool(found)

            if not found:
                # A timeout below the precision of the clock must still advance it.
                self.wait_until(self.now() + timeout + 1e-6, has_arrived)
            with self.counting(False):
                if not found and self._machine.settle() == math.inf:
                    # Nothing simulated is under way, so the call can only be waiting for a real timer of the SDK or the server.
                    return real_wait(namespace, queue, max, timeout)
            return found

        def sleep(seconds: float) -> None:
            real_sleep(seconds)
            if _is_engine_thread():
                self.sleep(seconds)

        for owner, name, simulated in (
            (kvkeep.Namespace, "wait", wait),
            (time, "sleep", sleep),
            (time, "monotonic", self.now),
        ):
            setattr(owner, name, simulated)
