"""Decides what a request does about blocks that are only on NVMe: compute them, prefetch them, or load them at once.

A load from NVMe copies each block to the GPU as it arrives, which gives the earliest first token. But it occupies its
blocks on the GPU for the whole read. While these are scarce, or the disk is busy with other reads, the
request is therefore held back until the server has its blocks in DRAM. That needs a model with only full attention,
because the server would also read all the old windows and states of any other.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from itertools import accumulate

import kvkeep

from ..disk import DiskQueue
from ..loads import Loads
from .layout import Shape
from .prefetches import NVME, Prefetches
from .request_state import RequestKeys, RequestState

_AS_IN_DRAM = bytes.maketrans(bytes([NVME]), bytes([NVME - 1]))
_MAX_READS_AHEAD = 2
"""A load begins at once only if the disk's queue is at most this many times as long as its own read, and holds no read
of another engine. Each piece of the load would wait behind those again, and so would this engine's loads from DRAM. The
server also sees only the beginning of a load, but all of a prefetch, so its reports stay accurate under load."""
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
        self._queue: dict[str, None] = {}
        """The requests that wait for their turn to prefetch, the oldest first."""
        self._prefills: float | None = None
        """The seconds for the prompts that the engine has begun, until that changes."""

    def forget(self, request_id: str) -> None:
        """For a request that vLLM has admitted, or that has ended."""
        self._prefetches.forget(request_id)
        self._queue.pop(request_id, None)
        self._prefills = None

    def after_step(self) -> None:
        self._prefetches.after_step()
        self._prefills = None

    def choose(
        self, state: RequestState, prefix: kvkeep.CachedPrefix, first: int, end: int, must_load: bool
    ) -> bytes | None:
        """Returns the tiers of the blocks from `first` on that the request should load. None: it must wait."""
        request_id = state.request.request_id
        now = time.monotonic()
        state.disk_seconds = 0.0
        # A server that has measured its disk knows it better than this engine, whose times include the reads of others.
        pricing = None if prefix.nvme_read_seconds is None else _AS_IN_DRAM

        def worth_loading(tiers: bytes) -> int:
            return len(tiers) if must_load else self._loads.choose(first, tiers, now)

        if request_id in self._prefetches:
            if not self._prefetches.has_ended(request_id):
                return None
            tiers = self._prefetches.update_tiers(request_id, prefix.tiers)[first:end].ljust(end - first, b"\0")
            return tiers[: worth_loading(tiers.translate(pricing))]
        if request_id in self._queue and request_id != next(iter(self._queue)):
            return None
        was_next = request_id in self._queue
        self._queue.pop(request_id, None)
        tiers = prefix.tiers[first:end].ljust(end - first, b"\0")
        tiers = tiers[: worth_loading(tiers.translate(pricing))]
        if NVME not in tiers:
            return tiers
        kept = tiers.index(NVME) if self._loads.may_split else 0
        start = first + kept
        stop = first + len(tiers)
        if self._prefetches.begins_with(self._keys.between(state, start, start + 1)):
            # vLLM's own cache is about to have these blocks.
            return None
        reading = (
            (prefix.nvme_read_seconds or 0.0) * tiers.count(NVME) / prefix.tiers.count(NVME, 0, prefix.prefix_blocks)
        )
        may_prefetch = self._may_prefetch(state)
        loads_are_slow = worth_loading(tiers) < len(tiers)
        # Without prefetches the server's reports are too low, and only the time of this engine's loads shows the queue.
        is_too_slow = (loads_are_slow and not may_prefetch) or not self._is_worth_waiting(now, reading, start, stop)
        if reading and not must_load and is_too_slow:
            state.is_disk_busy = True
            return tiers[:kept]
        if not may_prefetch:
            state.disk_seconds = reading
            return tiers
        if not self._has_long_wait(now, reading) and not self._are_blocks_scarce() and not loads_are_slow:
            state.disk_seconds = reading
            return tiers
        has_room = self._prefetches.blocks * self._shape.tokens_per_block <= _PREFETCH_SHARE * self.cache_tokens
        if has_room and (was_next or not self._queue):
            self._prefetches.begin(request_id, self._keys.between(state, start, stop), start, tiers[kept:], reading)
        elif was_next:
            self._queue = {request_id: None} | self._queue
        else:
            self._queue[request_id] = None
        return None

    def _may_prefetch(self, state: RequestState) -> bool:
        """Another connector may deliver a prompt from a prefill engine, and vLLM would let it wait for this one."""
        params = state.request.kv_transfer_params
        return self._loads.may_split and not (isinstance(params, dict) and params.get("do_remote_prefill"))

    def _has_long_wait(self, now: float, reading: float) -> bool:
        is_shared = self._disk.wait_for_others(now) > 0
        return reading > 0 and (is_shared or self._disk.wait(now) > _MAX_READS_AHEAD * reading)

    def _is_worth_waiting(self, now: float, reading: float, first: int, end: int) -> bool:
        size = self._shape.tokens_per_block
        if (computing := self._compute_seconds(first * size, end * size)) is None:
            return True
        if self._prefills is None:
            self._prefills = 0.0
            for state in self._requests.values():
                done = state.request.num_computed_tokens
                if state.is_counted and done < state.request.num_prompt_tokens:
                    self._prefills += self._compute_seconds(done, state.request.num_prompt_tokens) or 0.0
        return self._disk.is_worth_waiting(now, reading, computing, self._prefills, is_alone=len(self._requests) == 1)

    def _are_blocks_scarce(self) -> bool:
        """Returns whether the KV cache is too small for all requests, unless they share blocks."""
        wanted = accumulate(state.request.num_tokens for state in self._requests.values())
        return self.cache_tokens > 0 and any(tokens > self.cache_tokens for tokens in wanted)
