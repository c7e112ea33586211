"""Has the server read blocks from NVMe into DRAM while their request waits without memory on the GPU."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass

import kvkeep

from ..binding import Binding
from ..disk import DiskQueue
from ..option_values import Default
from .lookups import ANSWER_KEPT

NVME = 3
"""Its code in `CachedPrefix.tiers`."""
_IS_NVME = bytes(tier == NVME for tier in range(256))
_QUEUE = 2
_MIN_PAUSE = 0.004
"""Seconds between two questions whether the blocks have arrived."""
_GRACE = 1.0
"""A request waits for twice the expected time, and these seconds. Its load then reads what is still missing."""


@dataclass(slots=True)
class _Prefetch:
    keys: bytes
    key_len: int
    first: int
    """The block of the first key."""
    missing: int
    """A bit for each key that no answer has found in DRAM yet."""
    began_at: float
    expected: float | None = None
    """Its seconds, from the first answer in which the server knows the speed of its disk."""
    asked_at: float = 0.0
    is_asking: bool = False
    tiers: bytes = b""
    has_ended: bool = False

    @property
    def blocks(self) -> int:
        return len(self.keys) // self.key_len


def _on_nvme(tiers: bytes) -> int:
    return int.from_bytes(tiers.translate(_IS_NVME), "little")


class Prefetches:
    """A prefetch is kept until vLLM admits its request. Used by the scheduler's thread only."""

    def __init__(self, binding: Binding, disk: DiskQueue, max_load_seconds: float) -> None:
        self._binding = binding
        self._disk = disk
        self._max_seconds = math.inf if isinstance(max_load_seconds, Default) else max_load_seconds
        self._prefetches: dict[str, _Prefetch] = {}
        self._asked: dict[int, _Prefetch] = {}

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._prefetches

    @property
    def blocks(self) -> int:
        return sum(each.blocks for each in self._prefetches.values())

    def begins_with(self, key: bytes) -> bool:
        return any(each.keys.startswith(key) for each in self._prefetches.values())

    def begin(self, request_id: str, keys: bytes, first: int, tiers: bytes, reading: float) -> None:
        """`tiers`: those of the keys. `reading`: the time that the disk needs for them."""
        now = time.monotonic()
        self._disk.add(now, reading)
        prefetch = _Prefetch(keys, len(keys) // len(tiers), first, _on_nvme(tiers), now)
        self._prefetches[request_id] = prefetch
        self._ask(prefetch, now, promote=True)

    def has_ended(self, request_id: str) -> bool:
        self._collect()
        return self._prefetches[request_id].has_ended

    def update_tiers(self, request_id: str, tiers: bytes) -> bytes:
        """Returns the tiers of a whole prompt, with the news of its prefetch."""
        prefetch = self._prefetches[request_id]
        return (tiers[: prefetch.first] + prefetch.tiers + tiers[prefetch.first + len(prefetch.tiers) :])[: len(tiers)]

    def forget(self, request_id: str) -> None:
        if (prefetch := self._prefetches.pop(request_id, None)) is not None:
            prefetch.has_ended = True

    def after_step(self) -> None:
        """Asks again whenever half of the expected rest of a prefetch has passed."""
        self._collect()
        now = time.monotonic()
        for prefetch in self._prefetches.values():
            expected = prefetch.expected or 0.0
            if now > prefetch.began_at + min(2 * expected + _GRACE, self._max_seconds):
                prefetch.has_ended = True
            pause = max(_MIN_PAUSE, abs(prefetch.began_at + expected - prefetch.asked_at) / 2)
            if not prefetch.has_ended and not prefetch.is_asking and now >= prefetch.asked_at + pause:
                self._ask(prefetch, now, promote=False)

    def _ask(self, prefetch: _Prefetch, now: float, promote: bool) -> None:
        """The request's own lookup holds the lease."""
        ticket = None
        if (namespace := self._binding.usable) is not None:
            query = kvkeep.Query(prefetch.keys, key_len=prefetch.key_len, promote=promote, statuses=True)
            ticket = namespace.submit_lookup(query, queue=_QUEUE, call=kvkeep.Call(deadline=ANSWER_KEPT).uncounted())
        if ticket is None:
            prefetch.has_ended = True
            return
        prefetch.asked_at = now
        prefetch.is_asking = True
        self._asked[ticket] = prefetch

    def _collect(self) -> None:
        if not self._asked or (namespace := self._binding.namespace) is None:
            return
        for done in namespace.poll(_QUEUE, 512):
            if (prefetch := self._asked.pop(done.ticket, None)) is None:
                continue
            prefetch.is_asking = False
            found = done.lookup_results[0] if done.lookup_results else None
            if found is None or found.error is not None or found.prefix_blocks < prefetch.blocks:
                prefetch.has_ended = True
                continue
            self._disk.report(prefetch.asked_at, found.nvme_wait_seconds)
            prefetch.tiers = found.tiers
            prefetch.missing &= _on_nvme(found.tiers)
            if not prefetch.missing:
                prefetch.has_ended = True
            elif found.nvme_read_seconds is not None:
                prefetch.expected = prefetch.expected or prefetch.asked_at - prefetch.began_at + found.nvme_wait_seconds
                # If far fewer reads wait than these blocks need, the server has refused them or evicted them again.
                prefetch.has_ended |= found.nvme_wait_seconds < found.nvme_read_seconds / 2
