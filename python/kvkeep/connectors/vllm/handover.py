"""Prefill and decode on different engines. The prefill engine answers before its blocks are saved, and promises them in
the `kv_transfer_params` of the answer. The proxy passes these to the decode engine, which waits for the blocks.

The prefill engine protects the saved blocks from eviction for `handover_seconds`, and the decode engine for as long
as the request is queued. It does not wait while the server is unreachable.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import kvkeep

from ..binding import Binding
from .lookups import request_name

log = logging.getLogger("vllm.kvkeep")

FIELD = "kvkeep_handover"
QUEUE = 1
_PAUSE = 0.002
"""Seconds between two lookups for a request."""
_MAX_LOST = 3
"""After this many lost handovers in a row, requests wait only briefly, until one of them finds its blocks."""
_BRIEF_WAIT = 0.1
_WARN_EVERY = 60.0


@dataclass(slots=True)
class Promise:
    """The blocks for which a request of the decode engine waits."""

    name: bytes
    """That of its lease."""
    tokens: int
    blocks: Callable[[int], tuple[bytes, int, int] | None]
    """Returns the keys within so many tokens, their length, and their tokens. None: they are not known yet."""
    deadline: float | None = None
    ticket: int | None = None
    """The running lookup."""
    asked_at: float = 0.0
    has_arrived: bool = False
    is_over: bool = False
    lease: kvkeep.Lease | None = None


class Handovers:
    """Both ends of the handover. Used by the scheduler's thread only."""

    def __init__(self, binding: Binding, seconds: float, lease_seconds: float, count: Callable[[str], None]):
        """`seconds`: how long a decode engine waits, and how long a prefill engine protects the blocks. The decode
        engine then protects them with leases of `lease_seconds`, however long the request is queued."""
        self._binding, self._seconds, self._lease_seconds, self._count = binding, seconds, lease_seconds, count
        self._expected: dict[str, Promise] = {}
        self._protected: dict[str, Promise] = {}
        """Their blocks have arrived, and the SDK renews their leases."""
        self._asked: dict[int, Promise | None] = {}
        self._lost, self._warned_at, self._is_waiting = 0, -_WARN_EVERY, False

    def promise(self, tokens: int) -> dict[str, Any] | None:
        """Returns the `kv_transfer_params` for the answer of a prefill engine."""
        namespace = self._binding.usable
        if namespace is None or not tokens or not self._binding.is_ready:
            return None
        return {FIELD: {"namespace": namespace.name, "tokens": tokens}}

    def protect(self, keys: bytes, key_len: int) -> None:
        """Keeps saved blocks from being evicted, with a lease that ends by itself."""
        self._submit(kvkeep.Query(keys, key_len=key_len, lease=self._seconds), None)

    def expect(
        self, request_id: str, params: Mapping[str, Any], blocks: Callable[[int], tuple[bytes, int, int] | None]
    ) -> Promise | None:
        """Returns what the prefill engine has promised a request, if this engine can load it. Call `end` later."""
        given, namespace = params.get(FIELD), self._binding.usable
        tokens = given.get("tokens") if isinstance(given, Mapping) else None
        # With `do_remote_prefill`, another connector brings the blocks.
        if not isinstance(tokens, int) or tokens <= 0 or params.get("do_remote_prefill"):
            return None
        if namespace is not None and params[FIELD].get("namespace") != namespace.name:
            self._lose(f"the prefill engine does not use namespace {namespace.name}. Start both with the same settings")
            return None
        promise = self._expected[request_id] = Promise(request_name(f"handover {request_id}"), tokens, blocks)
        return promise

    def must_wait(self, promise: Promise) -> bool:
        """Returns whether the promised blocks can still arrive."""
        self._collect(0.0)
        self._advance(promise)
        must_wait = promise.deadline is not None and not promise.is_over
        self._is_waiting |= must_wait
        return must_wait

    def end(self, request_id: str) -> None:
        """Stops protecting the blocks of a request."""
        if (promise := self._expected.pop(request_id, None) or self._protected.pop(request_id, None)) is not None:
            promise.is_over = True
            if (namespace := self._binding.namespace) is not None:
                namespace.release([promise.lease.id] if promise.lease else [], requests=[promise.name])

    def after_step(self, is_idle: bool) -> None:
        # Otherwise an engine without other work would use the processor that the saves need.
        self._collect(_PAUSE if is_idle and self._is_waiting else 0.0)
        self._is_waiting = False
        for request_id, promise in list(self._expected.items()):
            self._advance(promise)
            if promise.is_over and promise.has_arrived and promise.lease and (namespace := self._binding.namespace):
                namespace.keep_renewed(promise.lease)
                self._protected[request_id] = self._expected.pop(request_id)

    def _advance(self, promise: Promise) -> None:
        now = time.monotonic()
        if not promise.is_over and promise.deadline is not None:
            if promise.has_arrived:
                promise.is_over, self._lost = True, 0
                self._count("handovers")
            elif not self._binding.is_ready:
                promise.is_over = True
                self._lose("the server is unreachable")
            # A long step must not decide by a lookup from before it.
            elif promise.asked_at > promise.deadline and promise.ticket is None:
                promise.is_over = True
                self._lose("its blocks did not arrive in time. Do both engines use the same server or cluster?")
        pause = self._lease_seconds / 2 if promise.is_over else _PAUSE
        if promise.ticket is None and now - promise.asked_at >= pause and (blocks := promise.blocks(promise.tokens)):
            keys, key_len, promise.tokens = blocks
            if promise.deadline is None:
                promise.deadline = now + (self._seconds if self._lost < _MAX_LOST else min(_BRIEF_WAIT, self._seconds))
            query = kvkeep.Query(keys, key_len=key_len, lease=self._lease_seconds, request_id=promise.name)
            promise.ticket, promise.asked_at = self._submit(query, promise), now

    def _submit(self, query: kvkeep.Query, promise: Promise | None) -> int | None:
        if (namespace := self._binding.usable) is None:
            return None
        ticket = namespace.submit_lookup(query, queue=QUEUE, call=kvkeep.Call(deadline=self._seconds).uncounted())
        if ticket is not None:
            self._asked[ticket] = promise
        return ticket

    def _collect(self, wait: float) -> None:
        if (namespace := self._binding.namespace) is None or not (self._asked or wait):
            return
        for done in namespace.wait(QUEUE, 512, wait) if wait else namespace.poll(QUEUE, 512):
            if (promise := self._asked.pop(done.ticket, None)) is None:
                continue
            promise.ticket = None
            for prefix in done.lookup_results or ():
                promise.has_arrived, promise.lease = prefix.prefix_tokens >= promise.tokens, prefix.lease
                if prefix.reason in ("unreachable", "restart"):
                    self._binding.check_again()

    def _lose(self, why: str) -> None:
        self._lost += 1
        self._count("handovers_lost")
        if time.monotonic() - self._warned_at >= _WARN_EVERY:
            self._warned_at = time.monotonic()
            log.warning("kvkeep: a prompt that a prefill engine has handed over is computed again: %s", why)
