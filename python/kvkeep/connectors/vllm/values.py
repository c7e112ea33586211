"""Reads the KV cache of a worker as numbers, for the probe."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from .placement import block_of

_EIGHT_BITS = {"fp8": torch.float8_e4m3fn, "fp8_e4m3": torch.float8_e4m3fn, "fp8_e5m2": torch.float8_e5m2}


def value_types_of(vllm_config: Any) -> dict[str, torch.dtype | None]:
    """Returns the type of each layer's KV cache. None: its bytes mix several types, such as values and their scales."""
    found: dict[str, torch.dtype | None] = {}
    for name, layer in vllm_config.compilation_config.static_forward_context.items():
        if hasattr(layer, "get_attn_backend"):
            stored = getattr(getattr(layer, "kv_cache", None), "dtype", None)
            is_plain = stored is not None and stored.is_floating_point
            found[name] = stored if is_plain else _EIGHT_BITS.get(getattr(layer, "kv_cache_dtype", ""))
    return found


def pages(
    vllm_config: Any, kv_cache_config: Any, kv_caches: Mapping[str, torch.Tensor], blocks: Mapping[int, int]
) -> list[torch.Tensor]:
    """Returns the values in one block of these groups, for each layer whose type is known."""
    found, types = [], value_types_of(vllm_config)
    for group, block in blocks.items():
        for layer in kv_cache_config.kv_cache_groups[group].layer_names:
            if (value_type := types.get(layer)) is not None:
                found.append(block_of(kv_cache_config, layer, kv_caches[layer], block).contiguous().view(value_type))
    return found
