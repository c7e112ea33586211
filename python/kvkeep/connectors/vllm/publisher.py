"""Lets a background thread use vLLM's publisher of KV events.

An idle engine asks no connector for events, so routers would otherwise not hear of changes until the next request.
"""

from __future__ import annotations

import contextlib
import time
from typing import Any

import msgspec
import zmq
from vllm.distributed.kv_events import AllBlocksCleared, BlockRemoved, BlockStored, KVEventBatch, ZmqEventPublisher

_SETTLE = 0.5
"""Seconds within which a new subscriber has sent its subscription."""
_EVENTS = {"BlockStored": BlockStored, "BlockRemoved": BlockRemoved}


def residence_of(locality: str | None) -> dict[str, str | None]:
    """Returns the fields of an event that say where its blocks are. Raises ValueError for an unknown locality."""
    if locality not in (None, "LOCAL", "REMOTE"):
        raise ValueError(f"kvkeep's option locality must be LOCAL or REMOTE, and is {locality!r}")
    # Dynamo drops events with an ownership that it does not know, and vllm-router remote ones without any.
    return {"locality": locality, "ownership": "kvkeep" if locality == "REMOTE" else None}


class Publisher:
    """Hands batches over, and notices when the routers have lost them."""

    def __init__(self, theirs: Any):
        """`theirs`: vLLM's `EventPublisher`."""
        # A plug-in's publisher may inspect the events.
        self._takes_bytes: bool | None = None if type(theirs) is ZmqEventPublisher else False
        self._lost_at: float | None = None
        self._publish, theirs.publish = theirs.publish, self._publish_for_vllm
        socket = getattr(theirs, "_pub", None)
        # Never closed, because ZeroMQ's thread would then block on the next subscriber.
        self._joins = None if socket is None else socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)

    def publish(self, batch: bytes) -> None:
        """`batch`: a MessagePack array of events."""
        if self._takes_bytes is None:
            # An untested release may encode its events differently.
            theirs = msgspec.msgpack.encode(_events_of(batch))
            self._takes_bytes = msgspec.msgpack.decode(theirs) == msgspec.msgpack.decode(batch)
        events = msgspec.Raw(batch) if self._takes_bytes else _events_of(batch)
        # vLLM closes its publisher before its connector.
        with contextlib.suppress(RuntimeError):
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

    def _publish_for_vllm(self, batch: Any) -> None:
        self._publish(batch)
        # With a connector and a tier in one engine, the batches of the other announcer pass here too.
        if not isinstance(batch.events, msgspec.Raw) and AllBlocksCleared in map(type, batch.events):
            self._lost_at = time.monotonic()


def _events_of(batch: bytes) -> list[Any]:
    return [_EVENTS[fields.pop("type")](**fields) for fields in msgspec.msgpack.decode(batch)]
