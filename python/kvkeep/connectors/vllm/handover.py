"""Hands the KV cache of a prompt from a prefill engine to a decode engine.

The prefill engine answers before its blocks are saved, so an immediate lookup would miss them. It therefore
describes them in the `kv_transfer_params` of the answer. The proxy passes these to the decode engine, which waits
for the blocks.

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
class Handover:
    """The blocks for which a request of the decode engine waits."""

    name: bytes
    """The request id under which the blocks are leased."""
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
        self._binding = binding
        self._seconds = seconds
        self._lease_seconds = lease_seconds
        self._count = count
        self._expected: dict[str, Handover] = {}
        self._protected: dict[str, Handover] = {}
        """Handovers whose blocks have arrived. The SDK renews their leases."""
        self._asked: dict[int, Handover | None] = {}
        self._lost = 0
        self._warned_at = -_WARN_EVERY
        self._is_waiting = False

    def transfer_params(self, tokens: int) -> dict[str, Any] | None:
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
    ) -> Handover | None:
        """Returns what the prefill engine hands over for a request, if this engine can load it. Call `end` later."""
        given = params.get(FIELD)
        namespace = self._binding.usable
        tokens = given.get("tokens") if isinstance(given, Mapping) else None
        # With `do_remote_prefill`, another connector brings the blocks.
        if not isinstance(tokens, int) or tokens <= 0 or params.get("do_remote_prefill"):
            return None
        if namespace is not None and params[FIELD].get("namespace") != namespace.name:
            self._lose(f"the prefill engine does not use namespace {namespace.name}. Start both with the same settings")
            return None
        handover = self._expected[request_id] = Handover(request_name(f"handover {request_id}"), tokens, blocks)
        return handover

    def must_wait(self, handover: Handover) -> bool:
        """Returns whether the expected blocks can still arrive."""
        self._collect(0.0)
        self._advance(handover)
        must_wait = handover.deadline is not None and not handover.is_over
        self._is_waiting |= must_wait
        return must_wait

    def end(self, request_id: str) -> None:
        """Stops protecting the blocks of a request."""
        if (handover := self._expected.pop(request_id, None) or self._protected.pop(request_id, None)) is not None:
            handover.is_over = True
            if (namespace := self._binding.namespace) is not None:
                namespace.release([handover.lease.id] if handover.lease else [], requests=[handover.name])

    def after_step(self, is_idle: bool) -> None:
        # Otherwise an engine without other work would use the processor that the saves need.
        self._collect(_PAUSE if is_idle and self._is_waiting else 0.0)
        self._is_waiting = False
        for request_id, handover in list(self._expected.items()):
            self._advance(handover)
            if handover.is_over and handover.has_arrived and handover.lease and (namespace := self._binding.namespace):
                namespace.keep_renewed(handover.lease)
                self._protected[request_id] = self._expected.pop(request_id)

    def _advance(self, handover: Handover) -> None:
        now = time.monotonic()
        if not handover.is_over and handover.deadline is not None:
            if handover.has_arrived:
                handover.is_over = True
                self._lost = 0
                self._count("handovers")
            elif not self._binding.is_ready:
                handover.is_over = True
                self._lose("the server is unreachable")
            # A long step must not decide by a lookup from before it.
            elif handover.asked_at > handover.deadline and handover.ticket is None:
                handover.is_over = True
                self._lose("its blocks did not arrive in time. Do both engines use the same server or cluster?")
        pause = self._lease_seconds / 2 if handover.is_over else _PAUSE
        if (
            handover.ticket is None
            and now - handover.asked_at >= pause
            and (blocks := handover.blocks(handover.tokens))
        ):
            keys, key_len, handover.tokens = blocks
            if handover.deadline is None:
                handover.deadline = now + (self._seconds if self._lost < _MAX_LOST else min(_BRIEF_WAIT, self._seconds))
            query = kvkeep.Query(keys, key_len=key_len, lease=self._lease_seconds, request_id=handover.name)
            handover.ticket = self._submit(query, handover)
            handover.asked_at = now

    def _submit(self, query: kvkeep.Query, handover: Handover | None) -> int | None:
        if (namespace := self._binding.usable) is None:
            return None
        ticket = namespace.submit_lookup(query, queue=QUEUE, call=kvkeep.Call(deadline=self._seconds).uncounted())
        if ticket is not None:
            self._asked[ticket] = handover
        return ticket

    def _collect(self, wait: float) -> None:
        if (namespace := self._binding.namespace) is None or not (self._asked or wait):
            return
        for done in namespace.wait(QUEUE, 512, wait) if wait else namespace.poll(QUEUE, 512):
            if (handover := self._asked.pop(done.ticket, None)) is None:
                continue
            handover.ticket = None
            for prefix in done.lookup_results or ():
                handover.has_arrived = prefix.prefix_tokens >= handover.tokens
                handover.lease = prefix.lease
                if prefix.reason in ("unreachable", "restart"):
                    self._binding.check_again()

    def _lose(self, why: str) -> None:
        self._lost += 1
        self._count("handovers_lost")
        if time.monotonic() - self._warned_at >= _WARN_EVERY:
            self._warned_at = time.monotonic()
            log.warning("kvkeep: a prompt that a prefill engine has handed over is computed again: %s", why)
