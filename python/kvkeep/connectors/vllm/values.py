"""Interprets the bytes of a worker's KV cache as numbers, so that they can be compared with those of other engines
and checked for NaN and infinity."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from vllm.platforms import current_platform

import kvkeep

from ..finite import Run, value_layout
from .placement import block_of
from .releases import layer_specs

_EIGHT_BITS = {"fp8": torch.float8_e4m3fn, "fp8_e4m3": torch.float8_e4m3fn, "fp8_e5m2": torch.float8_e5m2}
_WITHOUT_NEGATIVE_ZERO = {torch.float8_e4m3fn: torch.float8_e4m3fnuz, torch.float8_e5m2: torch.float8_e5m2fnuz}


class PageValues(NamedTuple):
    """One layer's share of a block."""

    bytes: int
    runs: tuple[Run, ...]
    """The values that the engine always writes. Other bytes can be left over from a page of another type."""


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
    found = []
    types = value_types_of(vllm_config)
    for group, block in blocks.items():
        for layer in kv_cache_config.kv_cache_groups[group].layer_names:
            if (value_type := types.get(layer)) is not None:
                found.append(block_of(kv_cache_config, layer, kv_caches[layer], block).contiguous().view(value_type))
    return found


def layouts_of(vllm_config: Any, kv_cache_config: Any) -> list[kvkeep.ValueLayout | None]:
    """Describes the parts of this worker, by vLLM's number of the group."""
    return [value_layout(runs_of(group)) for group in page_values_of(vllm_config, kv_cache_config)]


def runs_of(group: list[PageValues], offset: int = 0) -> Iterator[Run]:
    """Yields the runs of pages that follow each other from this offset on."""
    for page in group:
        yield from (run.moved(offset) for run in page.runs)
        offset += page.bytes


def page_values_of(vllm_config: Any, kv_cache_config: Any) -> list[list[PageValues]]:
    """Returns the pages of this worker's layers, by vLLM's number of the group."""
    layers = vllm_config.compilation_config.static_forward_context
    speculates = vllm_config.speculative_config is not None

    def page(name: str, spec: Any) -> PageValues:
        runs = _state_runs(spec, speculates) if hasattr(spec, "shapes") else _attention_runs(spec, layers.get(name))
        return PageValues(spec.page_size_bytes, tuple(runs))

    return [list(map(page, group.layer_names, layer_specs(group))) for group in kv_cache_config.kv_cache_groups]


def _state_runs(spec: Any, speculates: bool) -> Iterator[Run]:
    offset = 0
    # Scales and partly filled ring buffers can follow the states of the convolution and the recurrence.
    for shape, dtype in zip(spec.shapes[:2], spec.dtypes, strict=False):
        size = math.prod(shape) * dtype.itemsize
        # A convolution has room for drafted tokens, which a prompt leaves unwritten.
        if not (speculates and offset == 0 and len(shape) == 2):
            yield Run(offset, size, dtype)
        offset += size


def _attention_runs(spec: Any, layer: Any) -> list[Run]:
    if (dtype := _plain_type(spec, layer)) is None:
        return []
    content = spec.unpadded_page_size_bytes
    page = spec.page_size_bytes
    if content == page:
        return [Run(0, page, dtype)]
    if not isinstance(tensor := getattr(layer, "kv_cache", None), torch.Tensor) or not tensor.numel():
        return []
    # If the kernel divides a page into smaller blocks, each of them has a share of the padding.
    block = tensor[0]
    span = 1 + sum((size - 1) * stride for size, stride in zip(block.shape, block.stride(), strict=True))
    split, rest = divmod(content, block.nbytes)
    if rest or span != block.numel():
        return []
    return [Run(n * page // split, block.nbytes, dtype) for n in range(split)]


def _plain_type(spec: Any, layer: Any) -> torch.dtype | None:
    """None: the page may contain anything other than keys and values of one type, such as their scales."""
    if not hasattr(spec, "kv_quant_mode"):
        return None
    dtype: torch.dtype = spec.dtype
    plain_bytes = spec.num_kv_heads * (spec.head_size + spec.head_size_v) * dtype.itemsize
    if spec.num_heads * spec.state_content_size_bytes != plain_bytes:
        return None
    if dtype.itemsize > 1:
        return dtype
    name = getattr(spec, "cache_dtype_str", None) or getattr(layer, "kv_cache_dtype", "")
    if spec.kv_quant_mode.name != "FP8_PER_TENSOR" or name not in _EIGHT_BITS:
        return None
    if dtype.is_floating_point:
        return dtype
    # On AMD's MI300, the usual patterns of NaN are ordinary numbers.
    is_fnuz = current_platform.fp8_dtype() == torch.float8_e4m3fnuz
    return _WITHOUT_NEGATIVE_ZERO[_EIGHT_BITS[name]] if is_fnuz else _EIGHT_BITS[name]
