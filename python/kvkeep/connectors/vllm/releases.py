"""The differences between the releases of vLLM, which are recognized by what they have. Only this module and `vllm_tier.releases` depend on the release."""

from __future__ import annotations

from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.v1 import kv_cache_interface
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.kv_cache_interface import MambaSpec

CAN_SLEEP = hasattr(KVConnectorBase_V1, "unregister_kv_caches")
"""Since 0.33, vLLM calls the connector before sleep mode removes the KV cache."""


class Unsupported(ValueError):
    """The connector does not support the KV cache of this model or configuration."""


def mixes_up_adapters(vllm_config) -> bool:
    """Until 0.32, the kernels for CPUs apply an adapter also to the requests of a step that have none."""
    return not CAN_SLEEP and vllm_config.lora_config is not None and vllm_config.device_config.device_type == "cpu"


def may_load(request) -> bool:
    """Returns whether this request can use blocks that were not computed for it."""
    # Since 0.34, there is also a limit for the number of tokens, and vLLM loads nothing for a request that has one.
    if hasattr(request, "skip_reading_external_kv"):
        return not request.skip_reading_external_kv
    return not request.skip_reading_prefix_cache


def loading_methods(connector: Any) -> list[str]:
    """Returns the methods with which vLLM gives a connector a load. Since 0.36, several can each load a range of one prompt."""
    return [name for name in ("update_state_after_alloc", "update_state_after_alloc_for_range") if hasattr(connector, name)]


def detached_states(step: Any) -> list[tuple[str, int]]:
    """Returns the request and the block of each recurrent state that a step writes outside of the block tables, as it can since 0.36."""
    groups = getattr(step, "mamba_prefill_checkpoints", None) or {}
    return [(request_id, block) for states in groups.values() for request_id, (_, block) in states.items()]


def layer_specs(group) -> list:
    """Returns the spec of each layer of a KV cache group."""
    if hasattr(group, "kv_cache_specs"):
        return list(group.kv_cache_specs.values())
    # Until 0.34.
    spec = group.kv_cache_spec
    if isinstance(spec, kv_cache_interface.UniformTypeKVCacheSpecs):
        return [spec.kv_cache_specs[layer] for layer in group.layer_names]
    return [spec] * len(group.layer_names)


def specs_of_worker(worker: Any) -> dict[str, Any]:
    """Returns the spec of each layer of a worker, before vLLM has grouped them."""
    if hasattr(worker, "get_kv_cache_layer_configs"):
        return {name: layer.spec for name, layer in worker.get_kv_cache_layer_configs().items()}
    # Until 0.34.
    return worker.get_kv_cache_spec()


def splits_blocks(backend: Any, spec: Any, layer: str) -> bool:
    """Returns whether the kernels of a layer need smaller blocks than its spec has."""
    if hasattr(backend, "get_supported_kernel_block_sizes_for_layers"):
        sizes = backend.get_supported_kernel_block_sizes_for_layers(spec, [layer])
    else:
        sizes = backend.get_supported_kernel_block_sizes(spec)
    return not any(spec.block_size == size if isinstance(size, int) else spec.block_size % size.base == 0 for size in sizes)


def sizing_of(group):
    """Returns the object with the `block_size` and `dcp_sharded` of a group, which can be without layers on this pipeline stage."""
    # Until 0.34, only the spec has them.
    return group if hasattr(group, "block_size") else group.kv_cache_spec


def rule_of(group) -> str | tuple[str, int]:
    """Returns which blocks of a prefix this group needs, as `kvkeep.Group` takes it.

    Raises Unsupported for groups that need something else.
    """
    if hasattr(group, "manager_config"):
        manager, params = group.manager_config.manager_cls, group.manager_config.params
        if issubclass(manager, managers.MambaManager):
            return _state_rule(params.enable_prefix_caching)
        if issubclass(manager, managers.SlidingWindowManager):
            return "window", params.sliding_window + params.extra_retained_tokens
        if manager is managers.ChunkedLocalAttentionManager:
            return "window", params.attention_chunk_size
        if manager is managers.FullAttentionManager:
            return "all"
        raise Unsupported(f"KV with the {manager.__name__} is not supported")
    # Until 0.34, the spec has the kind of attention.
    spec = group.kv_cache_spec
    if isinstance(spec, kv_cache_interface.UniformTypeKVCacheSpecs):
        spec = next(iter(spec.kv_cache_specs.values()))
    if isinstance(spec, MambaSpec):
        return _state_rule(spec.mamba_cache_mode == "align")
    if isinstance(spec, kv_cache_interface.SlidingWindowSpec):
        return "window", spec.sliding_window + spec.extra_retained_tokens
    if isinstance(spec, kv_cache_interface.ChunkedLocalAttentionSpec):
        return "window", spec.attention_chunk_size
    if isinstance(spec, kv_cache_interface.FullAttentionSpec):
        return "all"
    raise Unsupported(f"KV of kind {type(spec).__name__} is not supported")


def _state_rule(has_checkpoints: bool) -> str:
    if not has_checkpoints:
        raise Unsupported("vLLM offers no recurrent state to connectors in this mode (until vLLM 0.34, use --mamba-cache-mode align)")
    return "state"
