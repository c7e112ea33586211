"""Lookups that do not block the scheduler.

A lookup may take 5 % of the time to compute the prompt, at least 90 ms and at most `max_lookup_seconds`. If the
request names an idle session, the connector waits for its blocks for 5 % of the time to compute the missing tokens,
unless that is under 20 ms.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass

from vllm.logger import init_logger

import kvkeep

from ..binding import Binding
from ..disk import DiskQueue
from ..idle_sessions import Recalls
from .metrics import Stats

log = init_logger("vllm.kvkeep")

MIN_ANSWER = 0.09
"""Minimum time in seconds that a prompt waits for its lookup. An unreachable server is detected after 0.1 s without a sign of life, however long the
lookup may take."""
ANSWER_KEPT = 10.0
"""Deadline of a lookup in seconds. It is long, because an engine that computes other prompts asks late for the result."""
ANSWER_SHARE = 0.05
"""A prompt waits at most for this share of the time to compute it. Only long prompts may wait longer than MIN_ANSWER."""
FIRST_WAIT = 0.0005
"""Seconds that the first questions for results wait in one step, together: less than a step of any engine."""
IDLE_WAIT = 0.002
"""Seconds that a step without computation waits for results. Otherwise the engine would use the processor that the server needs."""
REFRESH = 15.0
"""Seconds after which the lookup of a waiting request is repeated, because more of its prompt may have been stored."""
_QUEUE = 0
_LOST = ("unreachable", "restart")
"""Miss reasons of an unreachable server."""
_UNANSWERED = ("unreachable", "late", "throttled")


def worth_waiting(tokens: int, us_per_token: float | None, max_seconds: float) -> float:
    """Returns the time in seconds that the cache of this number of tokens is worth. It is `max_seconds` while the time per token is unknown:
    an engine that has just started has nothing in its own cache."""
    return max_seconds if us_per_token is None else min(ANSWER_SHARE * tokens * us_per_token / 1e6, max_seconds)


def answer_within(tokens: int, us_per_token: float | None, max_seconds: float) -> float:
    """Returns the time in seconds that a prompt with this number of tokens waits for its lookup."""
    return max(MIN_ANSWER, worth_waiting(tokens, us_per_token, max_seconds))


def request_name(request_id: str) -> bytes:
    """The request id for the server: the id of the engine, or a digest of it if it is too long."""
    name = request_id.encode()
    return name if len(name) <= 64 else hashlib.blake2b(name, digest_size=32).digest()


@dataclass(slots=True)
class Found:
    """The result of a lookup."""

    prefix: kvkeep.CachedPrefix
    asked_at: float


@dataclass(slots=True)
class Recall:
    """What a lookup that falls short needs to bring back its idle session, and to ask again."""

    session: str
    blocks: int
    """The length of the prompt."""
    seconds: float
    """How long the engine waits if the lookup has found none of them."""
    ask_again: Callable[[], int | None]
    stored_blocks: Future[int] | None = None
    """The length of the session, while it is being brought back."""


@dataclass(slots=True)
class Pending:
    """A running lookup."""

    ticket: int
    within: float
    """Seconds that the engine waits for it."""
    wanted_at: float | None = None
    """When the engine first asked for the result."""
    recall: Recall | None = None
    """None: the request has no session."""
    first: Found | None = None
    """The result before the recall began. It counts if no better one arrives in time."""
    is_counted: bool = True


class Lookups:
    """All lookups of the scheduler. Used by its thread only."""

    def __init__(self, binding: Binding, stats: Stats, lease_seconds: float):
        self._binding, self._stats, self._lease = binding, stats, lease_seconds
        self._asked: dict[int, tuple[str, float]] = {}
        self._pending: dict[str, Pending] = {}
        self._found: dict[str, Found] = {}
        self._late = 0
        """Results that came too late, and that the server does not know of yet."""
        self._reported_us = 0
        self._recalls = Recalls()
        self.disk = DiskQueue()
        self._repeats: dict[str, tuple[float, Callable[[], int | None]]] = {}
        """When each request was last looked up, the oldest first, and how to ask again."""
        self._may_wait = FIRST_WAIT

    @property
    def requests(self) -> int:
        """How many requests have a running lookup or a result."""
        return len(self._repeats)

    @property
    def _namespace(self) -> kvkeep.Namespace:
        """There is one after the first lookup."""
        return self._binding.namespace

    def ask(
        self, request_id: str, keys: bytes, key_len: int, info: kvkeep.RequestInfo, within: float, traceparent: str = "",
        session: str = "", recall_seconds: float = 0.0, is_counted: bool = True,
    ) -> bool:
        """Starts a lookup. Returns False if too many are running. `within`: seconds after which it counts as a miss. `recall_seconds`: how
        long the whole prompt may wait for the blocks of its idle `session`."""
        self.forget(request_id)
        call = kvkeep.Call(
            request_name(request_id), deadline=ANSWER_KEPT, info=info, late_lookups=self._late, traceparent=traceparent
        )
        # A prefetch would compete with the load for the disk, and evict other hits from DRAM.
        query = kvkeep.Query(keys, key_len=key_len, lease=self._lease, statuses=True)
        ticket = self._namespace.submit_lookup(query, queue=_QUEUE, call=call.reported() if is_counted else call.uncounted())
        if ticket is None:
            self._stats.count("lookup_busy", int(is_counted))
            return False
        self._late = 0
        self._asked[ticket] = (request_id, time.monotonic())
        namespace = self._namespace

        def ask_again() -> int | None:
            again = kvkeep.Call(request_name(request_id), deadline=ANSWER_KEPT).uncounted()
            return namespace.submit_lookup(query, queue=_QUEUE, call=again)

        recall = Recall(session, len(keys) // key_len, recall_seconds, ask_again) if session and keys else None
        self._pending[request_id] = Pending(ticket, within, recall=recall, is_counted=is_counted)
        self._repeats[request_id] = (time.monotonic(), ask_again)
        return True

    def after_step(self, idle: bool) -> None:
        """Collects results, and repeats at most one old lookup. Its request keeps the former result meanwhile."""
        self._may_wait = FIRST_WAIT
        self.poll(idle)
        if not self._repeats:
            return
        (request_id, (asked_at, ask_again)), now = next(iter(self._repeats.items())), time.monotonic()
        if now - asked_at > REFRESH:
            del self._repeats[request_id]
            self._repeats[request_id] = (now, ask_again)
            if request_id in self._found and self._binding.usable is not None and (ticket := ask_again()) is not None:
                self._asked[ticket] = (request_id, now)

    def report_speed(self, us_per_token: int) -> None:
        """Tells the server the time per token with an empty lookup, if it has changed by a tenth. The server needs it for the loads
        after a restart of the engine, which can come before any other load."""
        if abs(us_per_token - self._reported_us) <= self._reported_us / 10 or self._binding.usable is None:
            return
        call = kvkeep.Call(deadline=ANSWER_KEPT, compute_us_per_token=us_per_token).uncounted()
        if (ticket := self._namespace.submit_lookup(kvkeep.Query([]), queue=_QUEUE, call=call)) is not None:
            self._asked[ticket], self._reported_us = ("", time.monotonic()), us_per_token

    def is_pending(self, request_id: str) -> bool:
        return request_id in self._pending

    def answer(self, request_id: str, wait: bool) -> Found | None:
        """Returns the result. None: it is not there yet, or there is no lookup. `wait`: wait at most FIRST_WAIT for it. The time limit of the lookup
        begins with the first call, not while the engine computes other prompts."""
        if request_id not in self._repeats:
            return None
        self.poll(idle=False)
        if wait and request_id in self._pending:
            until = time.monotonic() + self._may_wait
            while request_id in self._pending and (left := until - time.monotonic()) > 0:
                self._collect(self._namespace.wait(_QUEUE, 512, left))
            self._may_wait = until - time.monotonic()
        if pending := self._pending.get(request_id):
            now = time.monotonic()
            if pending.wanted_at is None:
                pending.wanted_at = now
            elif pending.first is not None:
                self._follow_recall(request_id, pending, now - pending.wanted_at >= pending.within)
            elif now - pending.wanted_at >= pending.within:
                # The lease of a later result is released.
                del self._pending[request_id]
                if pending.is_counted:
                    self._stats.count("lookups")
                    self._count_late()
                self._found[request_id] = Found(_NOTHING, self._repeats[request_id][0])
        return self._found.get(request_id)

    def _begin_recall(self, pending: Pending, found: Found) -> bool:
        """Returns whether the request waits for its session, which may have the blocks that the lookup has not found."""
        if (recall := pending.recall) is None:
            return False
        seconds = recall.seconds * (1 - found.prefix.prefix_blocks / recall.blocks)
        recall.stored_blocks = self._recalls.begin(self._namespace, recall.session, seconds)
        if recall.stored_blocks is not None:
            pending.first, pending.wanted_at, pending.within = found, None, seconds
        return recall.stored_blocks is not None

    def _follow_recall(self, request_id: str, pending: Pending, is_late: bool) -> None:
        """Repeats the lookup if the session has more blocks than it has found, and otherwise ends with the first result."""
        recall, is_over = pending.recall, is_late
        if recall.stored_blocks is not None and recall.stored_blocks.done() and not is_late:
            has_more, recall.stored_blocks = recall.stored_blocks.result() > pending.first.prefix.prefix_blocks, None
            ticket = recall.ask_again() if has_more else None
            is_over = ticket is None
            if ticket is not None:
                pending.ticket, self._asked[ticket] = ticket, (request_id, time.monotonic())
        if is_over:
            self._found[request_id] = self._pending.pop(request_id).first

    def forget(self, request_id: str) -> None:
        """Ends the lookup and releases its lease."""
        self._repeats.pop(request_id, None)
        if (pending := self._pending.pop(request_id, None)) and pending.first is not None:
            self._release(pending.first.prefix)
        if found := self._found.pop(request_id, None):
            self._release(found.prefix)

    def poll(self, idle: bool) -> None:
        """Collects results, and releases the leases of those that are not needed any more. `idle`: wait at most IDLE_WAIT for a result."""
        if self._pending and idle:
            self._collect(self._namespace.wait(_QUEUE, 512, IDLE_WAIT))
        elif self._asked:
            self._collect(self._namespace.poll(_QUEUE, 512))

    def _collect(self, completions: list[kvkeep.Completion]) -> None:
        for done in completions:
            request_id, asked_at = self._asked.pop(done.ticket, (None, 0.0))
            prefix = done.lookup_results[0] if done.lookup_results else None
            if prefix is not None and prefix.error is None and prefix.reason not in _UNANSWERED:
                self.disk.report(asked_at, prefix.nvme_wait_seconds)
            if prefix is not None and prefix.lease is not None:
                self._namespace.keep_renewed(prefix.lease)
            pending = self._pending.get(request_id)
            if pending is None or pending.ticket != done.ticket:
                if prefix is not None:
                    self._take_later(request_id, Found(prefix, asked_at))
                continue
            del self._pending[request_id]
            if pending.first is not None:
                self._found[request_id] = self._better(pending.first, prefix, asked_at)
                continue
            if not pending.is_counted:
                self._found[request_id] = Found(prefix or _NOTHING, asked_at)
                continue
            self._stats.count("lookups")
            self._stats.observe("lookup_seconds", time.monotonic() - asked_at)
            if prefix is None or prefix.error is not None:
                # The call itself was wrong. It counts as a miss.
                self._stats.count("lookup_refused")
                log.warning_once("kvkeep: a lookup was refused: %s", str(done.error or prefix.error))
            elif prefix.reason == "late":
                self._count_late()
            elif prefix.reason == "throttled":
                self._stats.count("lookup_throttled")
            elif prefix.reason in _LOST:
                self._stats.count("lookup_unreachable")
                self._binding.check_again()
            elif self._begin_recall(pending, Found(prefix, asked_at)):
                self._pending[request_id] = pending
                continue
            self._found[request_id] = Found(prefix if prefix is not None else _NOTHING, asked_at)

    def _take_later(self, request_id: str, later: Found) -> None:
        """Takes a result for which no request waits. That of a repeated lookup replaces the former one."""
        kept, dropped = self._found.get(request_id), later
        is_answer = later.prefix.error is None and later.prefix.reason not in ("late", "throttled")
        if kept is not None and is_answer and later.asked_at - kept.asked_at > REFRESH:
            kept, dropped = later, kept
            self._found[request_id] = kept
        if kept is None or dropped.prefix.lease_id != kept.prefix.lease_id:
            self._release(dropped.prefix)

    def _better(self, first: Found, second: kvkeep.CachedPrefix | None, asked_at: float) -> Found:
        """Returns the longer one of two results, and releases the other."""
        if second is None:
            return first
        worse, better = sorted([Found(second, asked_at), first], key=lambda found: found.prefix.prefix_blocks)
        if worse.prefix.lease_id != better.prefix.lease_id:
            self._release(worse.prefix)
        return better

    def _count_late(self) -> None:
        self._stats.count("lookup_late")
        self._late += 1

    def _release(self, prefix) -> None:
        if prefix.lease_id is not None:
            self._namespace.release(prefix.lease_id)


class _Nothing:
    """The result of a lookup that found nothing."""

    prefix_blocks = prefix_tokens = 0
    tiers = b""
    lease_id = verdict = load_seconds = reason = error = None


_NOTHING = _Nothing()
