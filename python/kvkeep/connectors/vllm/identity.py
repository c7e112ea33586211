"""The identity of a vLLM engine. Its workers determine it, because only they know the attention backends."""

from __future__ import annotations

import contextlib
import os
import platform
from typing import Any

import torch
from vllm.config import set_current_vllm_config
from vllm.platforms import current_platform

from .. import weights
from ..checkpoint import SETTINGS, WEIGHTS, Checkpoint
from ..identity import Identity, Named, Unknown, Weights, digest_of
from .settings import draft_of, settings_of

_SAFETENSORS = ("*.safetensors",)
_MISTRAL = ("consolidated*.safetensors",)
_FORMATS = {
    "auto": _MISTRAL + WEIGHTS,
    "mistral": _MISTRAL,
    "pt": ("*.pt",),
    "npcache": ("*.bin",),
    **dict.fromkeys(("hf", "gguf", "bitsandbytes"), WEIGHTS),
    **dict.fromkeys(("safetensors", "fastsafetensors", "instanttensor", "sharded_state"), _SAFETENSORS),
    **dict.fromkeys(("runai_streamer", "runai_streamer_sharded"), _SAFETENSORS),
}
"""The files that each `--load-format` reads. The other formats get their weights from somewhere else."""
_PROCESSORS = ("preprocessor_config.json", "video_preprocessor_config.json", "processor_config.json")
_configurations: dict[str, str] = {}
"""By engine, so that a worker gives its own connector and the scheduler the same answer."""


def identity_of(vllm_config: Any, weights_id: str | None) -> Identity:
    """Returns the identity as this process sees it. `weights_id`: the user's name for the weights. Raises Unknown."""
    found: list[Weights] = [Named(weights_id) if weights_id else _checkpoint(vllm_config, vllm_config.model_config)]
    draft = draft_of(vllm_config)
    if draft is not None and draft.model != vllm_config.model_config.model:
        # The model checks every token of the draft, so an unknown draft can cost speed, but no wrong token.
        with contextlib.suppress(Unknown):
            found.append(_checkpoint(vllm_config, draft))
    return Identity(_configuration(vllm_config), tuple(found))


def former_id_of(vllm_config: Any, weights_id: str | None) -> str | None:
    """Returns the weights id with which KVKeep 0.2 registered this engine."""
    return weights_id or weights.of_weights(vllm_config.model_config.model, vllm_config.model_config.revision)


def _configuration(vllm_config: Any) -> str:
    if vllm_config.instance_id not in _configurations:
        _configurations[vllm_config.instance_id] = digest_of([settings_of(vllm_config), _byte_order(vllm_config)])
    return _configurations[vllm_config.instance_id]


def _byte_order(vllm_config: Any) -> object:
    """Returns what decides the order of the bytes in a page, under the same name of a layout."""
    layers = vllm_config.compilation_config.static_forward_context.values()
    backends = {layer.get_attn_backend() for layer in layers if hasattr(layer, "get_attn_backend")}
    with set_current_vllm_config(vllm_config):
        found = {"backends": {backend: backend.get_supported_kernel_block_sizes() for backend in backends}}
    if current_platform.is_cpu():
        # The one backend for CPUs packs its pages for the instruction set.
        return found | {"processor": [platform.machine(), torch.cpu._is_amx_tile_supported()]}
    return found | {"fp8": current_platform.fp8_dtype()}


def _checkpoint(vllm_config: Any, model: Any) -> Checkpoint:
    load = vllm_config.load_config
    if load.load_format not in _FORMATS:
        raise Unknown(f"--load-format {load.load_format} does not read the model's files")
    if model.model_weights and not os.path.exists(model.model_weights):
        raise Unknown("they are not in local files")
    if os.environ.get("VLLM_USE_MODELSCOPE", "").lower() in ("1", "true") and not os.path.exists(model.model):
        raise Unknown("they come from ModelScope")
    settings = SETTINGS + (_PROCESSORS if model.multimodal_config is not None else ())
    # vLLM names an instance by the time at which it completed its configuration. With Ray, `_dp` and a rank follow.
    configured_ns = vllm_config.instance_id.partition("_")[0]
    return Checkpoint.find(
        model.model_weights or model.model,
        model.revision,
        cache_dir=load.download_dir,
        formats=_FORMATS[load.load_format],
        settings=settings + (("*.py",) if model.trust_remote_code else ()),
        loaded_after_ns=int(configured_ns) if configured_ns.isdigit() else None,
    )
