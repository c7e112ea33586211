"""One seed. It decides the clients, their requests and their fates, but not which calls meet each other."""

import math
import random
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from itertools import count

from testbed import eventually
from testbed.sequences import Violation

from .actor import HEALTHY_SECONDS
from .audit import OF_CALLS, OF_CLIENTS, Audit, expect_zero
from .cast import ORDINARY_BYTES, Role, draw_cast
from .host import Host
from .journal import OK, Call, Journal
from .oracle import GRACE_SECONDS, Absence, Oracle
from .prefixes import MIB, Prefix, reserved_blocks
from .processes import ActorProcess

EPISODES = 2
DISK_SPEEDS = [4 * MIB, 8 * MIB, 32 * MIB]
TRAPS = {
    "engine": ["put", "put", "put", "put", "get", "lookup", None],
    "stock": ["put", "put", "put", "put", "get", None],
    "writer": ["put", "save", "save", "restore", None],
}
"""The call in which a victim is frozen. None stands for any moment."""
TRAP_BYTES = [MIB // 2, 2 * MIB, 2 * MIB, 3 * MIB]
FROZEN_SECONDS = [0, 0, 1, GRACE_SECONDS + 1]
"""The least time for which victims stay frozen. After the longest, their calls excuse nothing any more."""
STEP_SECONDS = 0.01
MAX_STEPS = 8
SERVER_COUNTERS = ["evicted_parts", "demoted_parts", "put_stalls", "put_superseded_parts", "reservations_abandoned"]


class Scenario:
    def __init__(self, seed: int, host: Host) -> None:
        self.counts = Counter[str]()
        self.events: list[str] = []
        self._seed = seed
        self._host = host
        self._draw = random.Random(seed)
        host.fill()
        self.roles = draw_cast(seed, self._draw, host)
        self.journal = Journal(host.folder / "journal")
        self._oracle = Oracle(self.roles)
        self._actors: list[ActorProcess] = []
        self._traps = count()

    def run(self) -> None:
        """Raises the first `Violation`, after which the host is of no further use."""
        self.journal.path.write_text("")
        before = self._server_counts()
        with ExitStack() as stack:
            for role in self.roles:
                self._actors.append(ActorProcess(role, self.journal.path))
                stack.callback(self._actors[-1].kill)
                self.counts[f"processes: {role.program} ({role.transport}, {role.memory})"] += 1
            self._wait_for_answers("the clients have started")
            for _ in range(EPISODES):
                self._episode()
            self._ask_all("rest")
            self._host.set_disk_speed()
            expect_zero(self._host, OF_CALLS, "while the idle clients are connected")
            self._ask_all("check")
        audit = Audit(self._host, self.roles, self.journal.calls)
        audit.run()
        expect_zero(self._host, OF_CLIENTS, "after all clients have ended")
        self.counts += audit.counts + self.journal.counts + (self._server_counts() - before)
        self._remember_prefixes()

    def _episode(self) -> None:
        draw = self._draw
        self._host.set_disk_speed(draw.choice(DISK_SPEEDS))
        self._sleep(draw.uniform(0.2, 0.6))
        if draw.random() < 0.5:
            self._pause_server()
        victims = [actor for actor in self._alive() if not actor.role.is_healthy]
        frozen = [actor for actor in victims if draw.random() < 0.75]
        absences = [self._freeze(actor) for actor in frozen]
        for actor in frozen:
            if draw.random() < 0.1:
                self._kill(actor)
        since = time.monotonic()
        self._sleep(draw.choice(FROZEN_SECONDS))
        self._wait_for_answers("the healthy clients have stored the prefixes of the frozen ones")
        self._wait(lambda: self._have_healthy_worked(since), "every healthy client has completed a lookup and a put")
        for actor in frozen:
            if draw.random() < 0.2:
                self._kill(actor)
        for actor, absence in zip(frozen, absences, strict=True):
            if not actor.is_killed:
                absence.ended = time.monotonic()
                self._note(f"{actor.role.name} is thawed")
                self.counts["fates: thawed"] += 1
                actor.thaw()

    def _pause_server(self) -> None:
        """Makes replies late for the victims, although the server has done the work."""
        server = self._draw.choice(self._host.servers)
        server.pause()
        time.sleep(self._draw.uniform(0.02, 0.15))
        server.resume()
        self.counts["fates: pause of a server"] += 1

    def _freeze(self, actor: ActorProcess) -> Absence:
        role = actor.role
        kind = self._draw.choice(TRAPS[role.program])
        steps = self._draw.randint(1, 2)
        size = self._draw.choice(TRAP_BYTES if kind == "put" else ORDINARY_BYTES)
        # The ranks of an engine are caught in different prefixes, so that a pending block can only be this one's.
        fresh = Prefix(f"{self._seed}-trap-{next(self._traps)}", role.model.blocks_in(size // len(role.ranks)))
        prefix = self._draw.choice(role.cold) if kind in ("lookup", "get") else fresh
        if kind:
            actor.ask("trap", kind, prefix)
            self._wait(actor.has_answered, f"{role.name} is about to begin a {kind}", every=0.005)
        actor.freeze()
        if kind:
            actor.tell("go")
        pending = self._step_into_put(actor, prefix) if kind == "put" else None
        for _ in range(steps if kind and kind != "put" else 0):
            self._step(actor)
        self._oracle.absences.append(Absence(role.name, time.monotonic()))
        self._observe()
        running = [call.kind for call in self.journal.calls if call.actor == role.name and call.ended == math.inf]
        moment = "in a put with reservations" if pending else f"in a {running[0]}" if running else "between calls"
        self.counts[f"freezes: {moment}"] += 1
        self._note(f"{role.name} is frozen {moment}, with the trap {kind} {prefix}")
        if kind == "put":
            self._contest(role, prefix.first(pending or 1))
        return self._oracle.absences[-1]

    def _step(self, actor: ActorProcess) -> None:
        """Lets a frozen process and its server take turns, so that a call advances by at most one round trip on any machine."""
        server = self._host.servers[actor.role.node]
        server.pause()
        actor.thaw()
        time.sleep(STEP_SECONDS)
        actor.freeze()
        server.resume()
        time.sleep(STEP_SECONDS)

    def _step_into_put(self, actor: ActorProcess, prefix: Prefix) -> int | None:
        """Stops when the server waits for the process, and returns the number of blocks up to the first one that is reserved."""
        role = actor.role
        for _ in range(MAX_STEPS):
            self._step(actor)
            if reserved := reserved_blocks(self._host.namespace(role.node, role.model), prefix, role.ranks[0]):
                return reserved[0] + 1
            self._observe()
            if any(call.name == prefix.name and call.ended < math.inf for call in self.journal.calls):
                break
        return None

    def _contest(self, victim: Role, prefix: Prefix) -> None:
        for actor in self._actors:
            if actor.role.is_healthy and actor.role.model == victim.model:
                actor.ask("store", prefix)

    def _kill(self, victim: ActorProcess) -> None:
        """Leases belong to the whole engine, which therefore does not outlive the rank that takes them."""
        for actor in self._alive():
            if actor is victim or (victim.role.takes_leases and actor.role.client == victim.role.client):
                actor.kill()
                self._oracle.absences.append(Absence(actor.role.name, time.monotonic()))
                self._note(f"{actor.role.name} is killed")
                self.counts["fates: killed"] += 1

    def _have_healthy_worked(self, since: float) -> bool:
        done = {(call.actor, call.kind) for call in self.journal.calls if call.began > since and call.has_succeeded}
        return all((role.name, kind) in done for role in self.roles if role.is_healthy for kind in ("lookup", "put"))

    def _alive(self) -> list[ActorProcess]:
        return [actor for actor in self._actors if not actor.is_killed]

    def _ask_all(self, command: str) -> None:
        for actor in self._alive():
            actor.ask(command)
        self._wait_for_answers(f"the clients have obeyed `{command}`")

    def _wait_for_answers(self, what: str) -> None:
        self._wait(lambda: all(actor.has_answered() for actor in self._alive()), what)

    def _sleep(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        self._wait(lambda: time.monotonic() >= until, "time passes")

    def _wait(self, condition: Callable[[], bool], what: str, every: float = 0.05) -> None:
        def is_met() -> bool:
            self._observe()
            return condition()

        eventually(is_met, 2 * HEALTHY_SECONDS, what, every)
        self._observe()

    def _observe(self) -> None:
        for call in self.journal.read():
            self._judge(call)
        if self.journal.violations:
            raise Violation("a client objects", self.journal.violations[0])
        for actor in self._actors:
            if actor.has_crashed():
                raise Violation("crash", f"{actor.role.name} has ended by itself")

    def _judge(self, call: Call) -> None:
        if not any(role.is_healthy and role.name == call.actor for role in self.roles):
            self.counts[f"victims' calls: {call.kind} {call.outcome}"] += 1
        elif call.outcome == OK:
            self.counts[f"healthy calls: {call.kind} {call.retention}".strip()] += 1
            if any(absence.ended == math.inf for absence in self._oracle.absences):
                self.counts["healthy calls: while a victim was frozen or dead"] += 1
        elif excuse := self._oracle.excuse(call, self.journal.calls):
            self.counts[f"excused: {excuse}"] += 1
        else:
            raise Violation("failed call", str(call))

    def _note(self, event: str) -> None:
        self.events.append(f"{time.monotonic():.3f} {event}")

    def _server_counts(self) -> Counter[str]:
        counts = Counter({"servers: MiB through slow disks": sum(disk.moved_bytes for disk in self._host.disks) // MIB})
        for counters in (self._host.stats(node).counters for node in self._host.nodes):
            counts.update({f"servers: {name}": counters[f"kvkeep_{name}_total"] for name in SERVER_COUNTERS})
        return counts

    def _remember_prefixes(self) -> None:
        models = {role.name: role.model for role in self.roles}
        for call in self.journal.calls:
            if call.retention == "keep" and call.has_succeeded and "trap" not in call.name:
                self._host.stored[models[call.actor]].append(call.prefix)
