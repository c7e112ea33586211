"""Saves later what SGLang or LMCache has offered in vain.

These engines offer a page once and then serve it from their own memory, so a failed save leaves a hole, which makes the
rest of its prefix useless. Neither tells a backend when it reuses that memory. A hole therefore remembers where its bytes
lie and their digest, and is filled from a copy that has the same digest. The engine is never locked, and never waits.
"""

from __future__ import annotations

import ctypes
import enum
import itertools
import logging
import math
import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Generic, NamedTuple, TypeVar

import kvkeep

from .store import Store

try:
    from blake3 import blake3 as _hasher
except ImportError:
    # It is slower, but SGLang 0.5 comes without the other one.
    from hashlib import sha256 as _hasher

MAX_HOLES = 1 << 20
"""Each needs a few hundred bytes. Further ones are given up, because the first pages of a prefix matter most."""
BUFFER_BYTES = 256 << 20
"""For copies of the pages whose memory the engine takes back at once."""
PAUSES = (0.2, 1.0, 4.0, 15.0, 60.0)
"""Seconds before each further attempt after a refusal. An outage uses up none of them."""
_POLL = 0.2
_BATCH_PAGES = 128
_BATCH_BYTES = 32 << 20
_WARN_EVERY = 60.0
_MAX_REPORTED = (1 << 32) - 1
_OUTAGES = ("unreachable", "late", "hello_required", "protocol")

Page = TypeVar("Page")
Owner = TypeVar("Owner", bound=Store)


class Cause(enum.StrEnum):
    OUTAGE = "the server was unreachable"
    HASHING = "the weights were being hashed"
    REFUSED = "the server refused them"


class Failure(NamedTuple):
    """The parts of a save that are not stored, by their indices."""

    parts: Sequence[int]
    cause: Cause
    is_final: bool = False

    @classmethod
    def of_put(cls, stored: kvkeep.PutResult, outcomes: bytes) -> Failure | None:
        """Leaves out the parts with NaN or infinity, which must never be stored."""
        not_finite = set(stored.not_finite)
        kept = (kvkeep.STORED, kvkeep.ALREADY_PRESENT)
        parts = [n for n, outcome in enumerate(outcomes) if outcome not in kept and n not in not_finite]
        if not parts:
            return None
        # The error is that of the first refused part.
        error = stored.error
        return cls(parts, Cause.REFUSED) if error is None or not_finite else cls.of_error(parts, error)

    @classmethod
    def of_error(cls, parts: Sequence[int], error: kvkeep.Error) -> Failure:
        return cls(parts, Cause.OUTAGE) if error.kind in _OUTAGES else cls(parts, Cause.REFUSED, not error.retryable)

    @classmethod
    def of_unusable(cls, parts: Sequence[int], store: Store) -> Failure | None:
        """For a store without a usable namespace. None: it will never have one, as the log has said."""
        if store.has_ended:
            return None
        if store.binding.is_hashing:
            return cls(parts, Cause.HASHING)
        return cls(parts, Cause.REFUSED if store.binding.is_refused else Cause.OUTAGE)


@dataclass(slots=True)
class Offer(Generic[Page]):
    """A page in the engine's memory, which must stay mapped until `LateSaves.close`."""

    page: Page
    """What the connector needs to save it."""
    addresses: Sequence[int]
    sizes: Sequence[int]
    tokens: int
    """0: another rank or pool counts them."""
    is_transient: bool = False
    """The engine reuses or unmaps this memory after the offer, so the page is copied into the buffer."""


@dataclass(slots=True)
class _Hole(Generic[Page]):
    offer: Offer[Page]
    digest: bytes
    cause: Cause
    buffered: bytearray | None
    refusals: int = 0


@dataclass
class _Backlog(Generic[Page]):
    holes: OrderedDict[int, _Hole[Page]] = field(default_factory=OrderedDict)
    """In the order of their offers, and by their first address, so that the engine's memory bounds their number."""
    lost: Counter[Cause] = field(default_factory=Counter)
    """Tokens that were given up, and not reported yet."""
    due: float = 0.0


class LateSaves(Generic[Owner, Page]):
    """The holes of a connector, and a thread that runs while there are any. Thread safe."""

    def __init__(self, save: Callable[[Owner, list[Page], list[bytearray]], Failure | None], log: logging.Logger):
        """`save` gets verified copies of pages. It must drop those that the engine may no longer share."""
        self._save = save
        self._log = log
        self._lock = threading.Lock()
        self._reading = threading.Lock()
        """Held while the thread reads the engine's memory."""
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None
        self._backlogs: dict[Owner, _Backlog[Page]] = {}
        self._count = 0
        self._buffered_bytes = 0
        self._warned_at: dict[Cause, float] = {}

    def waiting(self, store: Owner) -> int:
        """Returns the number of pages that are still to be saved."""
        with self._lock:
            return len(self._backlogs[store].holes) if store in self._backlogs else 0

    def add(self, store: Owner, offers: Iterable[Offer[Page]], failure: Failure) -> None:
        """Call this during the offer, while the engine guarantees the bytes."""
        for offer in offers:
            hole = None if failure.is_final or not self._has_room(offer) else _hole_of(offer, failure.cause)
            with self._lock:
                if self._closed.is_set():
                    return
                if store not in self._backlogs:
                    self._backlogs[store] = _Backlog(due=time.monotonic() + PAUSES[0])
                backlog = self._backlogs[store]
                if hole is not None and self._has_room(offer):
                    self._insert(backlog, hole)
                else:
                    backlog.lost[failure.cause] += offer.tokens
                if self._thread is None or not self._thread.is_alive():
                    self._thread = threading.Thread(target=self._run, name="kvkeep-late-saves", daemon=True)
                    self._thread.start()

    def close(self) -> None:
        """Gives up all holes. Afterwards the engine can unmap its memory."""
        with self._reading, self._lock:
            self._closed.set()
            self._backlogs.clear()

    def _has_room(self, offer: Offer[Page]) -> bool:
        fits = not offer.is_transient or self._buffered_bytes + sum(offer.sizes) <= BUFFER_BYTES
        return fits and self._count < MAX_HOLES

    def _insert(self, backlog: _Backlog[Page], hole: _Hole[Page]) -> None:
        if former := backlog.holes.get(hole.offer.addresses[0]):
            self._remove(backlog, former, is_lost=former.offer.page != hole.offer.page)
        backlog.holes[hole.offer.addresses[0]] = hole
        self._count += 1
        self._buffered_bytes += len(hole.buffered or b"")

    def _remove(self, backlog: _Backlog[Page], hole: _Hole[Page], *, is_lost: bool) -> None:
        if backlog.holes.get(hole.offer.addresses[0]) is hole:
            del backlog.holes[hole.offer.addresses[0]]
            self._count -= 1
            self._buffered_bytes -= len(hole.buffered or b"")
            if is_lost:
                backlog.lost[hole.cause] += hole.offer.tokens

    def _run(self) -> None:
        while True:
            with self._lock:
                self._forget_finished()
                if not (backlogs := list(self._backlogs.items())):
                    self._thread = None
                    return
            served = [self._serve(store, backlog) for store, backlog in backlogs]
            if not any(served):
                self._closed.wait(_POLL)

    def _forget_finished(self) -> None:
        for store, backlog in list(self._backlogs.items()):
            if store.has_ended:
                for hole in list(backlog.holes.values()):
                    self._remove(backlog, hole, is_lost=False)
                backlog.lost.clear()
            if not backlog.holes and not backlog.lost.total():
                del self._backlogs[store]

    def _serve(self, store: Owner, backlog: _Backlog[Page]) -> bool:
        """Saves the oldest holes. Returns whether the server was there for that."""
        try:
            namespace = store.usable()
            if time.monotonic() < backlog.due or namespace is None or not namespace.ready(_POLL):
                return False
            if self._fill(store, backlog):
                self._report(namespace, backlog)
            return True
        except kvkeep.Error:
            # The server rejects this engine, which the binding logs.
            return False

    def _fill(self, store: Owner, backlog: _Backlog[Page]) -> bool:
        """Returns whether the server has answered."""
        holes, copies = self._read_oldest(backlog)
        try:
            failure = self._save(store, [hole.offer.page for hole in holes], copies) if holes else None
        except kvkeep.Error as e:
            failure = Failure.of_error(range(len(holes)), e)
        except Exception:  # noqa: BLE001 (the other holes still need this thread)
            self._log.exception("kvkeep: %d pages could not be saved later", len(holes))
            failure = Failure(range(len(holes)), Cause.REFUSED, is_final=True)
        failed = set(failure.parts if failure else ())
        with self._lock:
            for n, hole in enumerate(holes):
                if failure is None or n not in failed:
                    self._remove(backlog, hole, is_lost=False)
                else:
                    self._postpone(backlog, hole, failure)
        return failure is None or failure.cause is not Cause.OUTAGE

    def _postpone(self, backlog: _Backlog[Page], hole: _Hole[Page], failure: Failure) -> None:
        hole.refusals += failure.cause is Cause.REFUSED
        if failure.is_final or hole.refusals >= len(PAUSES):
            hole.cause = failure.cause
            self._remove(backlog, hole, is_lost=True)
        else:
            backlog.due = max(backlog.due, time.monotonic() + PAUSES[hole.refusals])

    def _read_oldest(self, backlog: _Backlog[Page]) -> tuple[list[_Hole[Page]], list[bytearray]]:
        """Returns holes with copies of their pages, and gives up those whose memory has other bytes."""
        with self._lock:
            oldest = list(itertools.islice(backlog.holes.values(), _BATCH_PAGES))
        holes: list[_Hole[Page]] = []
        copies: list[bytearray] = []
        room = _BATCH_BYTES
        for hole in oldest:
            with self._reading:
                if room <= 0 or self._closed.is_set():
                    break
                copy = _copy_of(hole.offer)
            room -= len(copy)
            if _hasher(copy).digest() == hole.digest:
                holes.append(hole)
                copies.append(copy)
            else:
                with self._lock:
                    self._remove(backlog, hole, is_lost=True)
        return holes, copies

    def _report(self, namespace: kvkeep.Namespace, backlog: _Backlog[Page]) -> None:
        with self._lock:
            lost = {cause: min(tokens, _MAX_REPORTED) for cause, tokens in backlog.lost.items() if tokens}
            backlog.lost.clear()
        if not lost:
            return
        for cause, tokens in lost.items():
            if time.monotonic() - self._warned_at.get(cause, -math.inf) >= _WARN_EVERY:
                self._warned_at[cause] = time.monotonic()
                self._log.warning(
                    "kvkeep: %d tokens were not saved because %s, and cannot be saved later. Hits end at this hole "
                    "until an engine computes them again. `kvkeep status` counts all such tokens",
                    tokens,
                    cause,
                )
        namespace.report_holes(
            outage_tokens=lost.get(Cause.OUTAGE, 0),
            hashing_tokens=lost.get(Cause.HASHING, 0),
            refused_tokens=lost.get(Cause.REFUSED, 0),
        )


def piece_of(copy: bytearray) -> tuple[int, int]:
    """Returns the address and the size."""
    return ctypes.addressof(ctypes.c_char.from_buffer(copy)), len(copy)


def _hole_of(offer: Offer[Page], cause: Cause) -> _Hole[Page]:
    buffered = None
    if offer.is_transient:
        buffered = _copy_of(offer)
        offer = Offer(offer.page, [piece_of(buffered)[0]], [len(buffered)], offer.tokens)
    digest = _hasher()
    for piece in _pieces(offer):
        digest.update(piece)
    return _Hole(offer, digest.digest(), cause, buffered)


def _copy_of(offer: Offer[Page]) -> bytearray:
    return bytearray().join(_pieces(offer))


def _pieces(offer: Offer[Page]) -> list[memoryview]:
    places = zip(offer.addresses, offer.sizes, strict=True)
    return [memoryview((ctypes.c_ubyte * size).from_address(address)).cast("B") for address, size in places]
