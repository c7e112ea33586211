"""The differences between the releases of vLLM that concern only the tier."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import fields
from typing import Any

from vllm.v1.kv_offload.base import OffloadingEvent
from vllm.v1.kv_offload.tiering import base as tiering

try:
    from vllm.v1.kv_offload.async_lookup import AsyncLookupManager
except ImportError:
    # Until 0.34.
    from vllm.v1.kv_offload.tiering.async_lookup import AsyncLookupManager  # noqa: F401

TierRequestContext = getattr(tiering, "SecondaryTierRequestContext", None) or tiering.RequestOffloadingContext
"""What a tier returns for a new request. Since 0.35, this is a class of its own."""
CAN_RELEASE_LATER = "deferred_release" in {field.name for field in fields(tiering.JobResult)}
"""Since 0.34, a load can fail before its memory can be used again."""
_EVENT_FIELDS = {field.name for field in fields(OffloadingEvent)}


def origin_of_event(context: Any, keys: list[bytes]) -> dict[str, Any]:
    """Returns the fields with which vLLM describes stored blocks: their request since 0.34, and its id since 0.36."""
    if "positions" in _EVENT_FIELDS:
        return {"req_id": context.req_id, "positions": [context.get_offload_key_position(key) for key in keys]}
    return {"req_context": context} if "req_context" in _EVENT_FIELDS else {}


def has_memory(load: Any) -> bool:
    """Since 0.36, a load gets its chunks only when the tier asks for them, which fails if the host pool is full."""
    return not hasattr(load, "materialize") or bool(load.materialize())


def keys_of(context: Any) -> Iterable[bytes]:
    """Returns the keys of a request's chunks. Since 0.36, vLLM leaves their table empty."""
    is_derived = hasattr(context, "get_prefix_keys")
    keys: Iterable[bytes] = context.get_prefix_keys(None) if is_derived else context._offload_key_positions
    return keys
