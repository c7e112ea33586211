"""Prefill and decode on different engines. The prefill engine answers before its blocks are saved, and promises them in
the `kv_transfer_params` of the answer. The proxy passes these to the decode engine, which waits for the blocks."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import kvkeep

from ..binding import Binding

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

    tokens: int
    deadline: float | None = None
    ticket: int | None = None
    """The running lookup."""
    asked_at: float = 0.0
    has_arrived: bool = False
    is_over: bool = False


class Handovers:
    """Both ends of the handover. Used by the scheduler's thread only."""

    def __init__(self, binding: Binding, seconds: float, count: Callable[[str], None]):
        """`seconds`: how long a decode engine waits, and how long a prefill engine protects the blocks."""
        self._binding, self._seconds, self._count = binding, seconds, count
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

    def read(self, params: Mapping[str, Any]) -> Promise | None:
        """Returns what the prefill engine has promised a request, if this engine can load it."""
        given, namespace = params.get(FIELD), self._binding.usable
        # With `do_remote_prefill`, another connector brings the blocks.
        if (
            not isinstance(given, Mapping)
            or not isinstance(given.get("tokens"), int)
            or params.get("do_remote_prefill")
        ):
            return None
        if namespace is not None and given.get("namespace") != namespace.name:
            self._lose(f"the prefill engine does not use namespace {namespace.name}. Start both with the same settings")
            return None
        return Promise(given["tokens"])

    def must_wait(self, promise: Promise, keys: bytes, key_len: int) -> bool:
        """Returns whether the blocks with these keys can still arrive. Looks them up again if that is due."""
        if promise.is_over:
            return False
        self._collect(0.0)
        now = time.monotonic()
        if promise.deadline is None:
            promise.deadline = now + (self._seconds if self._lost < _MAX_LOST else min(_BRIEF_WAIT, self._seconds))
        if promise.has_arrived:
            self._lost = 0
            self._count("handovers")
        elif not self._binding.is_ready:
            self._lose("the server is unreachable")
        elif now > promise.deadline:
            self._lose("its blocks did not arrive in time. Do both engines use the same server or cluster?")
        else:
            if promise.ticket is None and now - promise.asked_at >= _PAUSE:
                promise.ticket, promise.asked_at = self._submit(kvkeep.Query(keys, key_len=key_len), promise), now
            self._is_waiting = True
            return True
        promise.is_over = True
        return False

    def after_step(self, is_idle: bool) -> None:
        # Otherwise an engine without other work would use the processor that the saves need.
        self._collect(_PAUSE if is_idle and self._is_waiting else 0.0)
        self._is_waiting = False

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
                promise.has_arrived = prefix.prefix_tokens >= promise.tokens
                if prefix.reason in ("unreachable", "restart"):
                    self._binding.check_again()

    def _lose(self, why: str) -> None:
        self._lost += 1
        self._count("handovers_lost")
        if time.monotonic() - self._warned_at >= _WARN_EVERY:
            self._warned_at = time.monotonic()
            log.warning("kvkeep: a prompt that a prefill engine has handed over is computed again: %s", why)
