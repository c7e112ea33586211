"""The calls of several clients with their times, and the pauses that make them overlap."""

import json
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from testbed import Kvkeepd

from linearizability.clients import DEADLINE_SECONDS, Client

MAX_PAUSE_SECONDS = 2
"""Others may be waiting for the paused client, or for a node that is down."""
RETRY_SECONDS = 0.5
PAUSED_CHANGES = 0.5
PAUSED_READS = 0.75
KILLED_SHARE = 0.12
"""Of the paused changes."""


@dataclass
class Entry:
    client: int
    how: str
    op: dict
    """As the checker reads it."""
    began: int
    ended: int = 0
    notes: list[str] = field(default_factory=list)
    is_killed: bool = False
    steps: int = 0
    """Its requests and replies."""

    @property
    def is_known(self) -> bool:
        return self.op["outcome"] != "unknown"

    @property
    def is_read(self) -> bool:
        return self.op["call"] == "read"

    def may_act_during(self, other: "Entry") -> bool:
        is_over = (self.is_known or self.is_read) and self.ended < other.began
        return self is not other and self.began < other.ended and not is_over

    def lines(self) -> Iterator[dict]:
        """Yields what the checker must know. A read that has failed tells it nothing."""
        if self.op["call"] == "save" and "if_revision" not in self.op:
            marker = {"call": "begin_save", "outcome": "done"}
            yield {"client": self.client, "began": self.began - 2, "ended": self.began - 1, "op": marker}
        if self.is_known or not self.is_read:
            times = {"began": self.began, "ended": self.ended if self.is_known else None}
            yield {"client": self.client, **times, "how": self.how, "op": self.op, "notes": self.notes}


@dataclass
class Fault:
    what: str
    node: Kvkeepd
    began: int
    healed: threading.Event = field(default_factory=threading.Event)


def _drawn_step(draw: random.Random, entry: Entry, steps: int) -> int:
    """Returns the step before which a call is interrupted, or 0. A read is most exposed between its first reply and last request."""
    share, first, last = (PAUSED_READS, 2, max(2, steps - 1)) if entry.is_read else (PAUSED_CHANGES, 1, steps)
    step = first + int(draw.random() * (last - first + 1))
    return step if draw.random() < share else 0


class History:
    def __init__(self, model: str, subject: str) -> None:
        """`subject` is the id of the session or conversation."""
        self.model = model
        self.subject = subject
        self.entries: list[Entry] = []
        self.fault: Fault | None = None
        self._start = time.monotonic_ns()
        self._changed = threading.Condition()
        self._clients: list[Client] = []
        self._finished = Counter()
        self._running = 0
        self._paused: list[object] = []

    def now(self) -> int:
        """Microseconds since the beginning."""
        return (time.monotonic_ns() - self._start) // 1000

    def add(self, entry: Entry) -> None:
        with self._changed:
            self.entries.append(entry)
            if entry.op["outcome"] == "done":
                self._finished.update(["calls"] if entry.is_read else ["calls", "changes"])
            self._changed.notify_all()

    def run(self, clients: list[Callable[[], None]], beside: Callable[[], None] = lambda: None) -> None:
        """Runs each client in a thread, and `beside` in this one."""

        def until_done(client: Callable[[], None]) -> None:
            try:
                client()
            finally:
                with self._changed:
                    self._running -= 1
                    self._changed.notify_all()

        self._running = len(clients)
        with ThreadPoolExecutor(len(clients)) as threads:
            ends = [threads.submit(until_done, client) for client in clients]
            beside()
            for end in ends:
                end.result()

    def wait_for(self, count: int, what: str, seconds: float, is_client: bool = False) -> None:
        """Waits until further "calls" or "changes" have succeeded, or until nobody is left to make them."""
        me = object()

        def may_continue() -> bool:
            is_stuck = len(self._paused) >= self._running and self._paused[0] is me if is_client else not self._running
            return self._finished[what] >= wanted or is_stuck

        with self._changed:
            wanted = self._finished[what] + count
            if is_client:
                self._paused.append(me)
                self._changed.notify_all()
            self._changed.wait_for(may_continue, seconds)
            if is_client:
                self._paused.remove(me)
                self._changed.notify_all()

    def call(
        self,
        client: Client,
        how: str,
        op: dict,
        draw: random.Random | None = None,
        on_step: Callable[[], object] = lambda: None,
    ) -> Entry:
        """Makes and records a call. With `draw`, the client may be paused or killed between two of its steps."""
        client.prepare()
        with self._changed:
            if client not in self._clients:
                self._clients.append(client)
        entry = Entry(self._clients.index(client) + 1, how, op, self.now())
        at_step = draw and _drawn_step(draw, entry, client.steps.get(how, 2))
        interrupt = at_step and self._interruption(client, entry, draw)

        def may_pass() -> bool:
            on_step()
            entry.steps += 1
            return entry.steps != at_step or interrupt(at_step)

        client.proxy.on_step = may_pass
        result = client.run(how, self.subject, {name: value for name, value in op.items() if name != "call"})
        with self._changed:
            entry.ended = self.now()
        client.proxy.on_step = lambda: True
        entry.op = op | result
        self.add(entry)
        if result["outcome"] == "done":
            client.steps[how] = entry.steps
        elif not entry.is_known:
            self.wait_for_healing(client)
        return entry

    def wait_for_healing(self, client: Client) -> None:
        """Keeps a client from spending all its calls on a node that cannot answer."""
        if self.fault:
            self.fault.healed.wait(None if client.node is self.fault.node else RETRY_SECONDS)

    def _interruption(self, client: Client, entry: Entry, draw: random.Random) -> Callable[[int], bool]:
        waited = (draw.randint(1, 3), "changes") if entry.is_read else (draw.randint(1, 4), "calls")
        is_fatal = not entry.is_read and draw.random() < KILLED_SHARE
        is_lost = is_fatal and draw.random() < 0.3

        def interrupt(step: int) -> bool:
            with self._changed:
                # A gateway also sends requests in the background.
                if entry.ended:
                    return True
                entry.notes.append(f"{'killed' if is_fatal else 'paused'} before step {step}")
                entry.is_killed = is_fatal
                if is_fatal:
                    client.kill()
            if is_lost:
                entry.notes.append("its message was lost")
                return False
            self.wait_for(*waited, MAX_PAUSE_SECONDS, is_client=not is_fatal)
            entry.notes.append(f"its message went on at {self.now()}")
            return True

        return interrupt

    def write(self, file: Path) -> None:
        entries = sorted(self.entries, key=lambda entry: entry.began)
        file.write_text("".join(f"{json.dumps(line)}\n" for entry in entries for line in entry.lines()))

    def needless_failures(self) -> Iterator[Entry]:
        """Yields the calls that were late, or that have failed although nothing stood in their way.

        Other saves are no reason for a change to fail, and appends are none for a read."""
        for entry in self.entries:
            obstacles = {"delete", "save", "truncate"} if entry.is_read else {"delete"}
            has_failed = not entry.is_known or entry.op.get("missing_blocks")
            is_excused = (
                entry.is_killed
                or (self.fault and self.fault.began < entry.ended)
                or any(other.may_act_during(entry) and other.op["call"] in obstacles for other in self.entries)
            )
            is_late = entry.how == "save" and entry.ended - entry.began > 1.5e6 * DEADLINE_SECONDS
            if is_late or (has_failed and not is_excused):
                yield entry
