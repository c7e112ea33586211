"""vLLM's publisher of KV events, for another thread than the scheduler's. An idle engine asks no connector for events."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from typing import Any

import zmq
from vllm.distributed.kv_events import AllBlocksCleared, BlockRemoved, BlockStored, KVEventBatch
from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash

from .segments import Segment, Spacing

_SETTLE = 0.5
"""Seconds within which a new subscriber has sent its subscription."""
_BATCH_TOKENS = 8192
"""Routers refuse large batches, and vLLM keeps the last 10,000 of them for replays."""


def residence_of(locality: str | None) -> dict[str, str | None]:
    """Returns the fields of an event that say where its blocks are. Raises ValueError for an unknown locality."""
    if locality not in (None, "LOCAL", "REMOTE"):
        raise ValueError(f"kvkeep's option locality must be LOCAL or REMOTE, and is {locality!r}")
    # Dynamo drops events with an ownership that it does not know, and vllm-router remote ones without any.
    return {"locality": locality, "ownership": "kvkeep" if locality == "REMOTE" else None}


class Publisher:
    """Collects events, and notices when the routers have lost what it sent."""

    def __init__(self, theirs: Any, spacing: Spacing, residence: dict[str, str | None]):
        """`theirs`: vLLM's `EventPublisher`."""
        self._spacing, self._common = spacing, {"medium": "STORAGE", "group_idx": spacing.group} | residence
        self._events: list[Any] = []
        self._tokens = 0
        self._lost_at: float | None = None
        self._publish, theirs.publish = theirs.publish, self._publish_for_vllm
        socket = getattr(theirs, "_pub", None)
        # Never closed, because ZeroMQ's thread would then block on the next subscriber.
        self._joins = None if socket is None else socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)

    def stored(self, segment: Segment, first: int, end: int) -> None:
        """Announces the blocks from `first` to `end - 1`, counted within the segment."""
        hashes, tokens = self._spacing.hashes_per_block, self._spacing.block_tokens
        parent = segment.hashes[first * hashes - 1] if first else segment.parent_hash
        event = BlockStored(
            block_hashes=list(map(maybe_convert_block_hash, segment.hashes[first * hashes : end * hashes])),
            parent_block_hash=None if parent is None else maybe_convert_block_hash(parent),
            token_ids=segment.token_ids[first * tokens : end * tokens],
            block_size=self._spacing.event_tokens,
            lora_id=segment.adapter_id,
            lora_name=segment.adapter_name,
            **self._common,
        )
        self._add(event, end - first)

    def removed(self, blocks: Sequence[bytes]) -> None:
        """`blocks`: for each one, its hashes one after the other."""
        step = max(1, _BATCH_TOKENS // self._spacing.block_tokens)
        for first in range(0, len(blocks), step):
            some, size = blocks[first : first + step], len(blocks[first]) // self._spacing.hashes_per_block
            hashes = [
                maybe_convert_block_hash(each[at : at + size]) for each in some for at in range(0, len(each), size)
            ]
            self._add(BlockRemoved(block_hashes=hashes, **self._common), len(some))

    def flush(self) -> None:
        events, self._events, self._tokens = self._events, [], 0
        # vLLM closes its publisher before its connector.
        with contextlib.suppress(RuntimeError):
            if events:
                self._publish(KVEventBatch(ts=time.time(), events=events))

    def must_repeat(self) -> bool:
        """Returns True once after a router has connected, or vLLM has told them all to forget this engine's blocks."""
        while self._joins is not None and self._joins.poll(0):
            self._joins.recv_multipart()
            self._lost_at = self._lost_at or time.monotonic()
        if self._lost_at is None or time.monotonic() - self._lost_at < _SETTLE:
            return False
        self._lost_at = None
        return True

    def _add(self, event: Any, blocks: int) -> None:
        self._events.append(event)
        self._tokens += blocks * self._spacing.block_tokens
        if self._tokens >= _BATCH_TOKENS:
            self.flush()

    def _publish_for_vllm(self, batch: Any) -> None:
        self._publish(batch)
        if AllBlocksCleared in map(type, batch.events):
            self._lost_at = time.monotonic()
