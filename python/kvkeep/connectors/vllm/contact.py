"""Opens the namespace of an engine."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable
from typing import Any

import kvkeep

from ..._hardware import may_have_fast_link
from ..binding import Binding
from ..identity import Identity
from .options import Options

log = logging.getLogger("vllm.kvkeep")

_LIVENESS_TIMEOUT = {"scheduler": 0.1, "worker": 2.0}
"""Seconds without a sign of life after which the server counts as unreachable; ten times as long if its process still runs (a host without a
free processor). Prompts wait for the lookups of the scheduler. A worker registers gigabytes of memory, which takes up to a second on a busy host,
and would have to start again after a timeout. Only running transfers wait this long for a server that has stopped."""


def instance_of(engine_id: str) -> bytes:
    """Identifies the engine to the server. The scheduler and the workers have the same id, so they share leases."""
    return hashlib.blake2b(engine_id.encode(), digest_size=16, person=b"kvkeep-vllm").digest()


def bind(
    options: Options,
    name: str,
    fmt: kvkeep.KvLayout,
    identity: Identity,
    former_id: Callable[[], str | None],
    engine_id: str,
    role: str,
    **more: Any,
) -> Binding:
    """Starts to look for the namespace. `more`: further arguments of `Binding`."""
    client = kvkeep.Client(
        options.endpoint,
        name=f"vllm {role}",
        instance=instance_of(engine_id),
        liveness_timeout=_LIVENESS_TIMEOUT[role],
        # Loads get half of them, one for each piece in flight.
        block_connections=64 if may_have_fast_link() else None,
    )
    return Binding(
        client,
        name,
        fmt,
        identity,
        log,
        former_id=former_id,
        is_named=bool(options.weights_id),
        update_weights=options.update_weights,
        max_in_flight=512,
        **more,
    )
