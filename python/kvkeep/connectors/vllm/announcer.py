"""Tells routers which prefixes this engine can load, for the connector and for the tier.

A native thread (python/src/routers) follows the server and builds the events. This module only copies finished requests to
it, and hands its batches to vLLM.

- A finished request's blocks are announced as `BlockStored` with the medium `STORAGE`. `BlockRemoved` follows when
  they are evicted, the server is lost, or the engine stops sharing.
- All stored blocks are announced again when the engine or the server starts, a router connects, or vLLM clears its
  own cache. Blocks that other engines store are announced only then. Each repetition withdraws a block first,
  because Dynamo counts announcements.

An engine without events stores no token ids, so its blocks are not announced. Each of up to 4 million announced
blocks takes about 200 bytes.
"""

from __future__ import annotations

import struct
import threading
from array import array
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from vllm.logger import init_logger
from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash

from ..._native import _RouterFeed
from ..binding import Binding
from .engine import Engine
from .publisher import Publisher
from .segments import Spacing, open_segments

log = init_logger("vllm.kvkeep")

_MAX_REQUESTS = 1024
"""Finished requests that wait to be copied, which happens at each poll whatever the server does."""
_PACKED_AT_ONCE = 16384
"""Token ids of a list after which the engine can take the GIL back."""
_POLL = 0.05


class _Finished(NamedTuple):
    hashes: Sequence[bytes]
    token_ids: Sequence[int]
    tokens: int
    tail: bytes
    adapter: Any


class Announcer:
    """The scheduler's thread calls `add` and `close`. All else happens on a thread of its own."""

    def __init__(
        self,
        engine: Engine,
        binding: Binding,
        spacing: Spacing,
        stored_group: int,
        residence: dict[str, str | None],
        has_ended: Callable[[], bool],
    ):
        """`stored_group`: the number of the announced group in KVKeep's layout. `has_ended`: the engine shares no more."""
        self._engine = engine
        self._binding = binding
        self._spacing = spacing
        self._group = stored_group
        self._residence = residence
        self._has_ended = has_ended
        self._arrived: deque[_Finished] = deque(maxlen=_MAX_REQUESTS)
        self._closed = threading.Event()
        threading.Thread(target=self._run, name="kvkeep-announcer", daemon=True).start()

    def add(self, request: Any, tail: bytes) -> None:
        """Takes a finished request. `tail`: what follows vLLM's hash in its keys."""
        # Routers would take the blocks of other requests for those of a prompt that has only the same token ids.
        if request.cache_salt or request.mm_features or request.prompt_embeds is not None or self._closed.is_set():
            return
        tokens = min(request.num_computed_tokens, request.num_tokens - 1)
        # The public `all_token_ids` would make an object of each token id.
        self._arrived.append(
            _Finished(request.block_hashes, request._all_token_ids, tokens, tail, request.lora_request)
        )

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        try:
            self._announce()
        except Exception:
            if not self._closed.is_set():
                log.exception("kvkeep: the announcements to routers have ended")
        self._closed.set()
        self._arrived.clear()

    def _announce(self) -> None:
        # vLLM creates its publisher after its connector.
        while (theirs := self._engine.event_publisher()) is None or (namespace := self._binding.namespace) is None:
            if self._closed.wait(_POLL):
                return
        publisher = Publisher(theirs)
        spacing = self._spacing
        with open_segments(self._binding.client, namespace.name, spacing) as segments:
            feed = _RouterFeed(
                namespace,
                segments,
                stored_group=self._group,
                event_tokens=spacing.event_tokens,
                hashes_per_block=spacing.hashes_per_block,
                segment_blocks=spacing.segment_blocks,
                event_group=spacing.group,
                int_hashes=isinstance(maybe_convert_block_hash(bytes(32)), int),
                **self._residence,
            )
            while (taken := feed.take(_POLL)) is not None:
                try:
                    self._instruct(feed, publisher)
                    _hand_over(publisher, *taken)
                    for _ in range(len(self._arrived)):
                        self._copy(self._arrived.popleft(), feed)
                except Exception:
                    log.exception("kvkeep: the announcements to routers failed, and begin again in a minute")
                    self._closed.wait(60)
                    feed.repeat()

    def _instruct(self, feed: _RouterFeed, publisher: Publisher) -> None:
        if self._closed.is_set():
            feed.close()
        feed.set_can_load(not self._has_ended() and self._binding.usable is not None)
        if publisher.must_repeat():
            feed.repeat()

    def _copy(self, finished: _Finished, feed: _RouterFeed) -> None:
        spacing = self._spacing
        adapter = finished.adapter
        blocks = min(finished.tokens, len(finished.hashes) * spacing.hash_tokens) // spacing.block_tokens
        if blocks > 0:
            tokens = blocks * spacing.block_tokens
            every = spacing.event_tokens // spacing.hash_tokens
            feed.add(
                b"".join(finished.hashes[every - 1 : tokens // spacing.hash_tokens : every]),
                _packed(finished.token_ids, tokens),
                finished.tail,
                adapter.lora_int_id if adapter else None,
                adapter.lora_name if adapter else None,
            )


def _hand_over(publisher: Publisher, batches: list[bytes], warnings: list[str]) -> None:
    for warning in warnings:
        log.warning_once("kvkeep: %s", warning)
    for batch in batches:
        publisher.publish(batch)


def _packed(token_ids: Sequence[int], count: int) -> bytes:
    """Returns the first token ids as native 32-bit integers, which is how vLLM holds them since 0.34."""
    if isinstance(token_ids, array) and token_ids.typecode == "i":
        return memoryview(token_ids)[:count].tobytes()
    pieces = (token_ids[first : min(first + _PACKED_AT_ONCE, count)] for first in range(0, count, _PACKED_AT_ONCE))
    return b"".join(struct.Struct(f"{len(piece)}i").pack(*piece) for piece in pieces)
