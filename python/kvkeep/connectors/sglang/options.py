"""The options of the backend for SGLang."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from ..options import StoreOptions


@dataclass(frozen=True)
class Options(StoreOptions):
    """The options in `"kvkeep"` (docs/engines/sglang.md)."""

    draft_weights_id: str | None = None
    """Digest of the weights of the draft model. None: computed from its folder."""
    adapter_weights_ids: Mapping[str, str] = field(default_factory=dict)
    """Digests of the adapters in `--lora-paths`, by name. The others are computed from their folders."""
