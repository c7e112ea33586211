"""Asks vLLM for a layout in which each block is contiguous, so that one copy moves all of its layers.

The requested layout differs from vLLM's own choice only in the order of blocks and layers. Pages and parts have the same
bytes in both, so the namespace keeps the name of vLLM's choice. A layout that the user, a backend or another connector
has chosen keeps its own name, under which earlier releases stored its blocks.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from vllm.config import set_current_vllm_config

from .releases import specs_of_worker, splits_blocks

log = logging.getLogger("vllm.kvkeep")

_BLOCKS_FIRST = {"LBNHC": "BLNHC", "LBHNC": "BLHNC"}
_BACKENDS = ("FLASH_ATTN", "FLASHINFER", "TRITON_ATTN")
"""Their kernels follow the strides of a view. vLLM also assumes that of any backend that declares no layouts."""
_QUANTIZATIONS = ("NONE", "FP8_PER_TENSOR")
"""For the others, backends build their own views of the values and scales within a page."""
_replaced: dict[tuple[str, str], str] = {}
"""vLLM's own choice, by engine and requested layout."""


class _Offer(NamedTuple):
    """What a worker with plain attention reports."""

    own_choice: str
    page_bytes: int


def request_layout(vllm_config: Any, call: Callable[..., list[Any]]) -> str | None:
    """Returns the layout to ask for, or None to leave the choice to vLLM. `call`: vLLM's `collective_rpc`."""
    has_cuda = vllm_config.device_config.device_type == "cuda" and torch.version.hip is None
    if not has_cuda or not vllm_config.cache_config.enable_prefix_caching:
        return None
    offers: set[_Offer | None] = set(call(_offer_of_worker))
    if len(offers) != 1 or (offer := offers.pop()) is None:
        return None
    call(_note_in_worker, args=(offer.own_choice,))
    _note(vllm_config, offer.own_choice)
    return _BLOCKS_FIRST[offer.own_choice]


def stored_name_of(vllm_config: Any, layout: str) -> str:
    """Returns the name that the engine's layout has in the fingerprint of its namespace."""
    return _replaced.get((vllm_config.instance_id, layout), layout)


def _note(vllm_config: Any, own_choice: str) -> None:
    _replaced[vllm_config.instance_id, _BLOCKS_FIRST[own_choice]] = own_choice


def _note_in_worker(worker: Any, own_choice: str) -> None:
    _note(worker.vllm_config, own_choice)


def _offer_of_worker(worker: Any) -> _Offer | None:
    try:
        with set_current_vllm_config(worker.vllm_config):
            return _offer(worker)
    except Exception:
        # An error in a worker would stop the engine.
        log.exception("kvkeep: the layers could not be examined, so vLLM chooses the layout of its KV cache")
        return None


def _offer(worker: Any) -> _Offer | None:
    supported = worker.get_supported_kv_cache_layouts()
    if _BLOCKS_FIRST.get(supported[0]) not in supported:
        return None
    specs = specs_of_worker(worker)
    sizes = {spec.page_size_bytes for spec in specs.values()}
    # With pages of several sizes, the layout decides how vLLM groups the layers, and so what a part contains.
    if len(sizes) != 1:
        return None
    layers = worker.vllm_config.compilation_config.static_forward_context
    backends = {name: layer.get_attn_backend() for name, layer in layers.items() if hasattr(layer, "get_attn_backend")}
    if any(backend.get_name() not in _BACKENDS for backend in backends.values()):
        return None
    for name, spec in specs.items():
        if spec.kv_quant_mode.name not in _QUANTIZATIONS or splits_blocks(backends[name], spec, name):
            return None
    return _Offer(supported[0], sizes.pop())
