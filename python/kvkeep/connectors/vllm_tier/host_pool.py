"""Knows which chunks of vLLM's host pool the engine cannot vouch for.

They were copied from such blocks, or another secondary tier has loaded them. vLLM offers a tier each chunk only once,
but a later request can hit it in the pool, and whatever that request computes is in doubt too.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection
from typing import Any

from vllm.v1.kv_offload.base import LookupResult, get_offload_group_idx

from ..vllm.provenance import EVERYTHING, Provenance


class HostPool:
    """Used by the scheduler's thread only."""

    def __init__(
        self, provenance: Provenance, request_of: Callable[[Any], Any], tokens_per_chunk: dict[int, int], chunks: int
    ):
        """`request_of`: returns the request of a context, or None. `tokens_per_chunk`: by group. `chunks`: the pool's size."""
        self._provenance = provenance
        self._request_of = request_of
        self._tokens_per_chunk = tokens_per_chunk
        self._chunks = chunks
        self._manager: Any = None
        self._unvouched: dict[bytes, None] = {}
        """The keys whose last chunk was in doubt, the oldest first. vLLM may have evicted it."""

    def watch(self, tier: Any) -> None:
        def is_own(connector: Any) -> bool:
            manager = getattr(getattr(connector, "connector_scheduler", None), "manager", None)
            if contains_tier := tier in getattr(manager, "secondary_tiers", ()):
                self._manager = manager
            return contains_tier

        def follow(has_other_connectors: bool) -> bool:
            tiers = self._manager.secondary_tiers if self._manager else ()
            others = [each for each in tiers if type(each) is not type(tier)]
            untrusted = [each for each in others if not self._provenance.is_trusted(each.tier_type)]
            for other in untrusted:
                self._provenance.before(other, "submit_load", functools.partial(self._on_other_load, other.tier_type))
            has_other_sources = has_other_connectors or bool(untrusted)
            if self._manager and has_other_sources:
                self._provenance.before(self._manager, "complete_store", self._on_store)
                self._provenance.before(self._manager, "prepare_load", self._on_hit)
            return has_other_sources

        self._provenance.watch(is_own, follow)

    def unvouched_among(self, keys: Collection[bytes], context: Any) -> set[bytes]:
        """`keys`: those of chunks that vLLM has copied from the blocks of this request."""
        request = self._request_of(context)
        tokens = EVERYTHING if request is None else self._provenance.vouched_tokens(request, since_arrival=True)
        if tokens == EVERYTHING:
            return set()
        return {key for key in keys if (context.get_offload_key_position(key) or EVERYTHING) > tokens}

    def forget(self, keys: Collection[bytes]) -> None:
        """Call this when the pool gets new chunks for these keys."""
        for key in keys:
            self._unvouched.pop(key, None)

    def _on_other_load(self, tier_type: str, job_metadata: Any) -> None:
        self._provenance.warn_of(tier_type)
        self._add(job_metadata.keys, job_metadata.req_context)

    def _on_store(self, keys: Collection[bytes], req_context: Any, *_: Any, **__: Any) -> None:
        self.forget(keys)
        self._add(self.unvouched_among(keys, req_context), req_context)

    def _on_hit(self, keys: Collection[bytes], req_context: Any, *_: Any, **__: Any) -> None:
        if in_doubt := [key for key in keys if key in self._unvouched]:
            first = min(self._start_of(key, req_context) for key in in_doubt)
            self._provenance.distrust(self._request_of(req_context), first)

    def _start_of(self, key: bytes, context: Any) -> int:
        end: int = context.get_offload_key_position(key) or 0
        return end - self._tokens_per_chunk[get_offload_group_idx(key)]

    def _add(self, keys: Collection[bytes], context: Any) -> None:
        self.forget(keys)
        self._unvouched.update(dict.fromkeys(keys))
        if len(self._unvouched) > 4 * self._chunks:
            # The newest ones can belong to loads that have no chunks yet.
            oldest = list(self._unvouched)[: -2 * self._chunks]
            self.forget([key for key in oldest if self._manager.primary_tier.lookup(key, context) is LookupResult.MISS])
