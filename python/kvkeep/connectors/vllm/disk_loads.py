"""Decides what a request does about blocks that are only on NVMe: compute them, prefetch them, or load them at once.

A load from NVMe copies each block to the GPU as it arrives, which gives the earliest first token. But it occupies its
blocks on the GPU for the whole read. While these are scarce, or the disk has a long queue, the request is
therefore held back until the server has its blocks in DRAM.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

import kvkeep

from ..disk import DiskQueue
from ..loads import Loads
from .layout import Shape
from .prefetches import NVME, Prefetches
from .request_state import RequestKeys, RequestState

_AS_IN_DRAM = bytes.maketrans(bytes([NVME]), bytes([NVME - 1]))
_MAX_READS_AHEAD = 2
"""A load begins at once only if the disk's queue is at most this many times as long as its own read. The server sees
only the beginning of a load, but all of a prefetch, so its reports stay accurate under load."""
_PREFETCH_SHARE = 0.5
"""An engine begins no further prefetch while those of its waiting requests exceed this share of its KV cache."""


class DiskLoads:
    """Used by the scheduler's thread only. Positions are blocks."""

    def __init__(
        self,
        shape: Shape,
        keys: RequestKeys,
        requests: Mapping[str, RequestState],
        loads: Loads,
        disk: DiskQueue,
        prefetches: Prefetches,
        compute_seconds: Callable[[int, int], float | None],
    ) -> None:
        """`compute_seconds`: for the tokens between two positions of a prompt, or None if that is unknown."""
        self._shape = shape
        self._keys = keys
        self._requests = requests
        self._loads = loads
        self._disk = disk
        self._prefetches = prefetches
        self._compute_seconds = compute_seconds
        self.cache_tokens = 0
        """The size of vLLM's KV cache. 0: unknown."""

    def choose(
        self, state: RequestState, prefix: kvkeep.CachedPrefix, first: int, end: int, must_load: bool
    ) -> bytes | None:
        """Returns the tiers of the blocks from `first` on that the request should load. None: it must wait."""
        request_id = state.request.request_id
        now = time.monotonic()
        state.disk_seconds = 0.0

        def worth_loading(tiers: bytes) -> int:
            return len(tiers) if must_load else self._loads.choose(first, tiers, now)

        if request_id in self._prefetches:
            if not self._prefetches.has_ended(request_id):
                return None
            tiers = self._prefetches.update_tiers(request_id, prefix.tiers)[first:end].ljust(end - first, b"\0")
            return tiers[: worth_loading(tiers.translate(_AS_IN_DRAM))]
        tiers = prefix.tiers[first:end].ljust(end - first, b"\0")
        is_scarce = NVME in tiers and self._are_blocks_scarce()
        if prefix.nvme_read_seconds is None and not is_scarce:
            return tiers[: worth_loading(tiers)]
        # The server knows its disk better than this engine, whose own times include the reads of others.
        tiers = tiers[: worth_loading(tiers.translate(_AS_IN_DRAM))]
        if NVME not in tiers:
            return tiers
        reading = (
            (prefix.nvme_read_seconds or 0.0) * tiers.count(NVME) / prefix.tiers.count(NVME, 0, prefix.prefix_blocks)
        )
        kept = tiers.index(NVME) if self._loads.may_split else 0
        if not must_load and not self._is_worth_waiting(now, reading, first + kept, first + len(tiers)):
            state.is_disk_busy = True
            return tiers[:kept]
        has_short_wait = self._disk.wait(now) <= _MAX_READS_AHEAD * reading
        if has_short_wait and not is_scarce and worth_loading(tiers) == len(tiers):
            state.disk_seconds = reading
            return tiers
        if self._prefetches.blocks * self._shape.tokens_per_block <= _PREFETCH_SHARE * self.cache_tokens:
            # Only a model with full attention can use a run of blocks without those before it.
            start = first + kept if self._loads.may_split else 0
            stop = first + len(tiers)
            keys = self._keys.between(state, start, stop)
            self._prefetches.begin(request_id, keys, start, prefix.tiers[start:stop], reading)
        return None

    def _is_worth_waiting(self, now: float, reading: float, first: int, end: int) -> bool:
        size = self._shape.tokens_per_block
        if (computing := self._compute_seconds(first * size, end * size)) is None:
            return True
        prefills = 0.0
        for state in self._requests.values():
            done = state.request.num_computed_tokens
            if state.is_counted and done < state.request.num_prompt_tokens:
                prefills += self._compute_seconds(done, state.request.num_prompt_tokens) or 0.0
        return self._disk.is_worth_waiting(now, reading, computing, prefills, is_alone=len(self._requests) == 1)

    def _are_blocks_scarce(self) -> bool:
        """Returns whether the KV cache is too small for all requests, unless they share blocks."""
        return 0 < self.cache_tokens < sum(state.request.num_tokens for state in self._requests.values())
