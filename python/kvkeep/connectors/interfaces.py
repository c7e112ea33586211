"""Compares the source code of an engine with what its connector uses: imported names, methods that the engine calls, and attributes.

The code is parsed and not imported. So releases that cannot run on this machine can be checked, too (tests/engines/common/test_releases.py).
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

_HERE = Path(__file__).parent


class EngineUse(NamedTuple):
    """How a connector uses its engine."""

    engines: tuple[str, ...]
    module: str
    """The path of the connector in this folder. The modules that it imports are checked too."""
    implements: dict[str, str]
    """Classes of the connector by file and name, and the classes of the engine that they extend."""
    reads: dict[str, str]
    """Attributes that the connector reads, by class of the engine. `a|b`: one of them is enough."""
    shared_reads: tuple[dict[str, str], ...] = ()


_VLLM_ENGINE = {
    "vllm.config.VllmConfig": "model_config cache_config parallel_config device_config load_config kv_events_config attention_config mamba_config "
    "lora_config speculative_config compilation_config instance_id",
    "vllm.config.CompilationConfig": "static_forward_context",
    "vllm.config.CacheConfig": "enable_prefix_caching prefix_caching_hash_algo cache_dtype kv_cache_layout kv_cache_dtype_skip_layers",
    "vllm.config.LoadConfig": "load_format download_dir",
    "vllm.config.ModelConfig": "model model_weights revision dtype enable_sleep_mode hf_config multimodal_config quantization seed max_model_len "
    "runner_type trust_remote_code is_hybrid get_vocab_size",
    "vllm.config.ParallelConfig": "rank tensor_parallel_size pipeline_parallel_size prefill_context_parallel_size decode_context_parallel_size "
    "enable_eplb distributed_executor_backend world_size",
    "vllm.lora.request.LoRARequest": "lora_name lora_int_id lora_path load_inplace",
    "vllm.multimodal.inputs.MultiModalFeatureSpec": "identifier mm_hash data mm_position",
    "vllm.sampling_params.SamplingParams": "detokenize skip_reading_prefix_cache",
    "vllm.v1.attention.backend.AttentionBackend": "get_supported_kernel_block_sizes",
    "vllm.v1.core.sched.scheduler.Scheduler": "requests add_request",
    "vllm.v1.engine.core.EngineCore": "vllm_config model_executor request_block_hasher collective_rpc reset_prefix_cache wake_up add_lora "
    "remove_lora",
    "vllm.v1.executor.abstract.Executor": "collective_rpc is_sleeping",
    "vllm.v1.worker.worker_base.WorkerBase": "vllm_config get_model",
    "vllm.v1.core.sched.output.SchedulerOutput": "total_num_scheduled_tokens",
    "vllm.v1.kv_cache_interface.KVCacheConfig": "kv_cache_groups",
    "vllm.v1.request.Request": "request_id num_tokens num_prompt_tokens num_computed_tokens all_token_ids block_hashes lora_request cache_salt "
    "priority mm_features max_tokens is_finished prompt_embeds",
}
"""For the identity, and for noticing new weights and adapters."""
_VLLM_BLOCKS = {
    "vllm.distributed.kv_events.BlockStored": "block_hashes parent_block_hash token_ids block_size lora_id medium lora_name group_idx locality "
    "ownership",
    "vllm.distributed.kv_events.BlockRemoved": "block_hashes medium group_idx locality ownership",
    "vllm.distributed.kv_events.KVEventBatch": "ts events",
    "vllm.distributed.kv_events.ZmqEventPublisher": "publish _pub",
    "vllm.distributed.kv_transfer.kv_connector.v1.base.KVConnectorBase_V1": "_kv_cache_config",
    "vllm.v1.kv_cache_interface.AttentionSpec": "dtype kv_quant_mode num_kv_heads head_size head_size_v num_heads state_content_size_bytes "
    "unpadded_page_size_bytes",
    "vllm.v1.kv_cache_interface.MambaSpec": "shapes dtypes",
    "vllm.v1.kv_cache_interface.KVCacheTensor": "size",
    "vllm.v1.request.Request": "_all_token_ids",
    "vllm.v1.core.sched.scheduler.Scheduler": "kv_cache_config kv_event_publisher",
    "vllm.v1.kv_cache_interface.KVCacheConfig": "kv_cache_tensors prefix_cacheable_group_ids",
}
"""For describing the stored blocks, and announcing them to routers."""
_VLLM_STEPS = {
    "vllm.v1.core.sched.scheduler.Scheduler": "schedule update_from_output",
    "vllm.v1.core.sched.output.SchedulerOutput": "num_scheduled_tokens",
}
"""For `Engine.time_steps`."""
_VLLM_SOURCES = {
    "vllm.config.KVTransferConfig": "kv_connector kv_connector_extra_config",
    "vllm.distributed.kv_transfer.kv_connector.v1.base.KVConnectorBase_V1": "_kv_transfer_config get_num_new_matched_tokens "
    "update_state_after_alloc build_connector_meta update_connector_output",
    "vllm.distributed.kv_transfer.kv_connector.v1.multi_connector.MultiConnector": "_connectors",
    "vllm.v1.core.kv_cache_coordinator.KVCacheCoordinator": "single_type_managers",
    "vllm.v1.core.kv_cache_manager.KVCacheManager": "get_blocks coordinator",
    "vllm.v1.core.kv_cache_utils.KVCacheBlockCopy": "src_block_id dst_block_id",
    "vllm.v1.core.sched.output.SchedulerOutput": "kv_cache_block_copies",
    "vllm.v1.core.sched.scheduler.Scheduler": "connector kv_cache_config kv_cache_manager",
    "vllm.v1.core.single_type_kv_cache_manager.SingleTypeKVCacheManager": "block_size",
    "vllm.v1.kv_cache_interface.KVCacheConfig": "prefix_cacheable_group_ids",
    "vllm.v1.outputs.KVConnectorOutput": "finished_recving failed_recving invalid_block_ids",
    "vllm.v1.outputs.ModelRunnerOutput": "kv_connector_output",
}
"""For `Provenance`."""

WAYS = {
    "vllm connector": EngineUse(
        engines=("vllm",),
        module="vllm/connector.py",
        implements={
            "vllm/connector.py KVKeepConnector": "vllm.distributed.kv_transfer.kv_connector.v1.base.KVConnectorBase_V1",
            "vllm/messages.py WorkerReport": "vllm.distributed.kv_transfer.kv_connector.v1.base.KVConnectorWorkerMetadata",
            "vllm/metrics.py Stats": "vllm.distributed.kv_transfer.kv_connector.v1.metrics.KVConnectorStats",
            "vllm/metrics.py PromMetrics": "vllm.distributed.kv_transfer.kv_connector.v1.metrics.KVConnectorPromMetrics",
        },
        reads={
            "vllm.config.KVTransferConfig": "kv_connector_extra_config engine_id kv_load_failure_policy kv_role",
            "vllm.distributed.kv_transfer.kv_connector.v1.base.KVConnectorTransferResults": "finished_recving failed_recving",
            "vllm.distributed.kv_transfer.kv_connector.v1.multi_connector.MultiConnector": "_connectors",
            "vllm.distributed.kv_transfer.kv_connector.v1.multi_connector.MultiKVConnectorMetadata": "metadata",
            "vllm.v1.core.block_pool.BlockPool": "blocks touch free_blocks num_gpu_blocks",
            "vllm.v1.core.kv_cache_manager.KVCacheBlocks": "get_block_ids blocks",
            "vllm.v1.core.kv_cache_manager.KVCacheManager": "get_blocks coordinator free",
            "vllm.v1.core.kv_cache_coordinator.KVCacheCoordinator": "remove_skipped_blocks",
            "vllm.config.CacheConfig": "prefix_cache_retention_interval",
            "vllm.v1.core.kv_cache_utils.KVCacheBlock": "block_id block_hash",
            "vllm.v1.core.sched.scheduler.Scheduler": "kv_cache_manager reset_prefix_cache processed_step_seq sched_step_seq "
            "_drain_deferred_frees",
            "vllm.v1.metrics.stats.PrefillStats": "set",
            "vllm.v1.core.sched.output.CachedRequestData": "req_ids new_block_ids",
            "vllm.v1.core.sched.output.KVConnectorBlockState": "resolve_block_ids boundary_state_offloads",
            "vllm.v1.outputs.KVConnectorOutput": "finished_recving failed_recving kv_connector_worker_meta",
            "vllm.distributed.kv_transfer.kv_connector.v1.base.KVConnectorBase_V1": "_vllm_config _kv_transfer_config _connector_metadata _role "
            "_cache_hit_source",
            "vllm.v1.core.sched.output.SchedulerOutput": "scheduled_cached_reqs kv_connector_block_state kv_connector_metadata "
            "kv_cache_block_copies num_scheduled_tokens",
            "vllm.v1.kv_cache_interface.KVCacheConfig": "num_blocks kv_cache_layout needs_kv_cache_zeroing",
            "vllm.v1.kv_cache_interface.KVCacheTensor": "layers block_stride",
            "vllm.v1.worker.worker_base.WorkerBase": "model_runner",
            "vllm.v1.request.Request": "kv_transfer_params session_id trace_headers kv_hints prefill_stats num_preemptions status "
            "shared_prefix_boundary skip_reading_external_kv|skip_reading_prefix_cache",
        },
        shared_reads=(_VLLM_ENGINE, _VLLM_BLOCKS, _VLLM_STEPS, _VLLM_SOURCES),
    ),
    "vllm tier": EngineUse(
        engines=("vllm",),
        module="vllm_tier/tier.py",
        implements={
            "vllm_tier/tier.py KVKeepTier": "vllm.v1.kv_offload.tiering.base.SecondaryTierManager",
        },
        reads={
            "vllm.v1.kv_offload.base.OffloadingEvent": "keys medium removed locality ownership",
            "vllm.v1.kv_offload.base.OffloadingSpec": "config kv_events_config",
            "vllm.v1.kv_offload.base.ReqContext": "req_id kv_transfer_params kv_hints get_offload_key_position "
            "get_prefix_keys|_offload_key_positions",
            "vllm.v1.kv_offload.config.OffloadingConfig": "groups model cache parallel replicated_layout canonical_layout kv_cache_layout "
            "worker_kv_bytes_per_block",
            "vllm.v1.kv_offload.config.OffloadingParallelConfig": "world_size tp_size pp_size pcp_size dcp_size is_parallelism_agnostic",
            "vllm.v1.kv_offload.tiering.base.JobResult": "job_id success successful_keys transfer_time transfer_bytes",
            "vllm.v1.kv_offload.tiering.base.SecondaryTierManager": "block_size_bytes locality tier_type",
            "vllm.v1.kv_offload.tiering.manager.TieringOffloadingManager": "primary_tier secondary_tiers complete_store prepare_load",
            "vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector.OffloadingConnector": "connector_scheduler",
            "vllm.distributed.kv_transfer.kv_connector.v1.offloading.scheduler.OffloadingConnectorScheduler": "manager",
            "vllm.v1.kv_offload.tiering.base.TransferJob": "job_id keys chunk_ids is_promotion req_context",
        },
        shared_reads=(_VLLM_ENGINE, _VLLM_BLOCKS, _VLLM_STEPS, _VLLM_SOURCES),
    ),
    "sglang backend": EngineUse(
        engines=("sglang",),
        module="sglang/storage.py",
        implements={
            "sglang/storage.py KVKeepStorage": "sglang.srt.mem_cache.hicache_storage.HiCacheStorage",
        },
        reads={
            "sglang.srt.configs.model_config.ModelConfig": "hf_config dtype quantization",
            "sglang.srt.lora.lora_registry.LoRARef": "lora_id lora_name lora_path",
            "sglang.srt.managers.scheduler.Scheduler": "_request_dispatcher init_request_dispatcher tree_cache tp_worker tp_cpu_group "
            "weight_updater _maybe_namespace_elastic_radix_cache run_batch process_batch_result",
            "sglang.srt.managers.cache_controller.HiCacheController": "storage_backend",
            "sglang.srt.managers.cache_controller.StorageOperation": "hash_value host_indices completed_tokens",
            "sglang.srt.managers.schedule_batch.ScheduleBatch": "forward_mode extend_num_tokens",
            "sglang.srt.managers.schedule_batch.ForwardMode": "is_extend",
            "sglang.srt.managers.scheduler_components.weight_updater.SchedulerWeightUpdaterManager": "offload_tags",
            "sglang.srt.runtime_context.DpFlags": "enabled",
            "sglang.srt.runtime_context.RuntimeContext": "config_leaf overrides_log",
            "sglang.srt.managers.kv_hints.KvHintAction": "action_type payload",
            "sglang.srt.managers.kv_hints.KvHintsEnvelope": "actions",
            "sglang.srt.mem_cache.hicache_storage.HiCacheStorageConfig": "tp_rank tp_size pp_rank pp_size attn_cp_rank attn_cp_size dcp_size "
            "dp_rank is_mla_model model_name extra_config",
            "sglang.srt.mem_cache.hicache_storage.HiCacheStorageExtraInfo": "prefix_keys extra_info",
            "sglang.srt.mem_cache.hicache_storage.PoolTransfer": "name keys host_indices hit_policy block_pages group_pages",
            "sglang.srt.mem_cache.pool_host.mha.MHATokenToKVPoolHost": "page_size size layout start_layer end_layer dtype allocator "
            "get_page_buffer_meta",
            "sglang.srt.mem_cache.base_prefix_cache.BasePrefixCache": "reset",
        },
    ),
    "lmcache adapter": EngineUse(
        engines=("lmcache",),
        module="lmcache/adapter.py",
        implements={
            "lmcache/adapter.py KVKeepAdapter": "lmcache.v1.distributed.l2_adapters.base.L2AdapterInterface",
        },
        reads={
            "lmcache.v1.distributed.api.MemoryLayoutDesc": "shapes dtypes",
            "lmcache.v1.distributed.api.ObjectKey": "chunk_hash model_name kv_rank object_group_id cache_salt WorldSizeFromKVRank",
            "lmcache.v1.distributed.internal_api.L1MemoryDesc": "ptr size",
            "lmcache.v1.distributed.l2_adapters.base.L2AdapterInterface": "_notify_keys_stored _notify_keys_accessed _notify_keys_deleted",
            "lmcache.v1.memory_management.MemoryObj": "meta data_ptr get_size set_used_size",
            "lmcache.v1.memory_management.MemoryObjMetadata": "shapes dtypes shape dtype",
        },
    ),
    "lmcache connector": EngineUse(
        engines=("lmcache", "vllm"),
        module="lmcache/vllm.py",
        implements={
            "lmcache/vllm.py KVKeepLMCacheConnector": "lmcache.integration.vllm.lmcache_mp_connector.LMCacheMPConnector",
        },
        reads={
            "lmcache.integration.vllm.lmcache_mp_connector.LMCacheMPConnector": "scheduler_adapter worker_adapter request_trackers lazy_offload "
            "_can_store _get_or_create_request_tracker",
            "lmcache.integration.vllm.lmcache_mp_metadata.LMCacheMPRequestTracker": "cache_salt max_offload_tokens num_stored_tokens all_token_ids "
            "request_configs",
            "lmcache.integration.vllm.vllm_multi_process_adapter.LMCacheMPSchedulerAdapter": "model_name req_clients parallel_strategy "
            "lmcache_tokens_per_chunk",
            "lmcache.integration.vllm.vllm_multi_process_adapter.LMCacheMPWorkerAdapter": "model_name parallel_strategy",
            "lmcache.integration.vllm.vllm_multi_process_adapter.ParallelStrategy": "mla_only n_servers vllm_worker_id vllm_world_size",
            "vllm.v1.core.sched.output.SchedulerOutput": "num_scheduled_tokens",
        },
        shared_reads=(_VLLM_ENGINE, _VLLM_STEPS, _VLLM_SOURCES),
    ),
    "transformers store": EngineUse(
        engines=("transformers",),
        module="transformers/prefix_store.py",
        implements={},
        reads={
            "transformers.cache_utils.DynamicLayer": "keys values crop reset batch_select_indices batch_repeat_interleave",
            "transformers.generation.utils.GenerationMixin": "generate _prepare_generation_config",
            "transformers.generation.configuration_utils.GenerationConfig": "get_generation_mode prefill_chunk_size",
        },
    ),
}
"""The ways to connect an engine."""


def changes(way: str, engine: str, folder: Path) -> list[str]:
    """Returns everything that a way uses and that this release does not have, with the file of the engine. `folder` has the package."""
    use, source = WAYS[way], _Source(folder, engine)
    found = [problem for tree in _imported_from(_HERE / use.module) for problem in _missing_imports(source, tree.body)]
    for our_name, their_name in use.implements.items():
        if their_name.startswith(f"{engine}."):
            path, name = our_name.split()
            our_class = next(c for c in ast.parse((_HERE / path).read_text()).body if getattr(c, "name", "") == name)
            found += _changed_methods(source, our_class, their_name)
    for reads in (*use.shared_reads, use.reads):
        for their_name, attributes in reads.items():
            if their_name.startswith(f"{engine}."):
                found += _missing_attributes(source, their_name, attributes.split())
    return list(dict.fromkeys(found))


def _imported_from(first: Path) -> Iterator[ast.Module]:
    """Returns one of our modules, and all others that importing it needs."""
    paths = [first]
    for path in paths:
        yield (tree := ast.parse(path.read_text()))
        for node in _statements(tree):
            if isinstance(node, ast.ImportFrom) and node.level:
                origin = path.parents[node.level - 1].joinpath(*(node.module or "").split("."))
                named = (each.with_suffix(".py") for each in (origin, *(origin / name.name for name in node.names)))
                paths += [each for each in named if each.is_file() and each not in paths]


class _Found(NamedTuple):
    """A definition, and the module that has it."""

    module: str
    node: ast.AST


class _Source:
    """The source code of a package."""

    def __init__(self, folder: Path, package: str):
        self._folder, self.package = folder, package
        self._modules: dict[str, ast.Module | None] = {}

    def path(self, module: str) -> str:
        """Returns the path of a module in the folder, also if there is no such module."""
        path = module.replace(".", "/")
        return f"{path}/__init__.py" if (self._folder / path).is_dir() else f"{path}.py"

    def find(self, name: str) -> _Found | None:
        """Finds a definition by its full name. It can be imported from another module of the package."""
        module, _, name = name.rpartition(".")
        tree = self._parsed(module)
        if submodule := self._parsed(f"{module}.{name}"):
            return _Found(f"{module}.{name}", submodule)
        if tree is None:
            return None
        for node in _statements(tree):
            if isinstance(node, ast.ImportFrom):
                for imported in node.names:
                    if (imported.asname or imported.name) == name:
                        origin = _origin(node, module, self.path(module).endswith("__init__.py"))
                        is_ours = origin.split(".")[0] == self.package
                        return self.find(f"{origin}.{imported.name}") if is_ours else _Found(module, node)
            elif name in _defined(node):
                return _Found(module, node)
        # Packages like transformers import their names when they are used.
        is_lazy = any("_import_structure" in _defined(node) for node in _statements(tree))
        return _Found(module, tree) if is_lazy else None

    def members(self, found: _Found) -> dict[str, ast.AST]:
        """Returns the members of a class and of its bases in this package: methods, fields, and attributes that a method sets."""
        members: dict[str, ast.AST] = {}
        for base in reversed(found.node.bases):
            if inherited := self.find(f"{found.module}.{ast.unparse(base)}"):
                if isinstance(inherited.node, ast.ClassDef) and inherited.node is not found.node:
                    members |= self.members(inherited)
        for node in ast.walk(found.node):
            if (
                isinstance(node, ast.Attribute)
                and isinstance(node.ctx, ast.Store)
                and ast.unparse(node.value) == "self"
            ):
                members.setdefault(node.attr, node)
        return members | {name: node for node in found.node.body for name in _defined(node)}

    def _parsed(self, module: str) -> ast.Module | None:
        if module not in self._modules:
            path = self._folder / self.path(module)
            # Compiled modules have a stub file.
            path = path if path.is_file() else path.with_suffix(".pyi")
            self._modules[module] = ast.parse(path.read_text()) if path.is_file() else None
        return self._modules[module]


def _missing_imports(source: _Source, nodes: Iterable[ast.AST]) -> list[str]:
    """Returns the imported names that do not exist. Of a `try` whose handler imports something else, one way is enough."""
    missing = []
    for node in nodes:
        if isinstance(node, ast.Try):
            others = [handler for handler in node.handlers if any(isinstance(n, ast.ImportFrom) for n in handler.body)]
            missing += min((_missing_imports(source, way.body) for way in (node, *others)), key=len)
        elif isinstance(node, ast.ImportFrom) and node.level == 0 and node.module.split(".")[0] == source.package:
            names = [imported.name for imported in node.names if source.find(f"{node.module}.{imported.name}") is None]
            missing += [f"{source.path(node.module)} has no {name}" for name in names]
        else:
            missing += _missing_imports(source, ast.iter_child_nodes(node))
    return missing


def _changed_methods(source: _Source, ours: ast.ClassDef, their_name: str) -> Iterator[str]:
    found = source.find(their_name)
    if found is None:
        module, _, name = their_name.rpartition(".")
        yield f"{source.path(module)} has no {name}"
        return
    path, members = source.path(found.module), source.members(found)
    implemented = {name: node for node in ours.body for name in _defined(node)}
    for name, theirs in members.items():
        mine = implemented.get(name)
        if not isinstance(theirs, ast.FunctionDef) or (
            name.startswith("_") and not _has_required_arguments(name, theirs)
        ):
            continue
        if mine is None:
            if any("abstractmethod" in ast.unparse(decorator) for decorator in theirs.decorator_list):
                yield f"{path}: {found.node.name} requires {name}({ast.unparse(theirs.args)}), which {ours.name} does not have"
        elif isinstance(mine, ast.FunctionDef) and not _accepts(mine.args, theirs.args):
            yield (
                f"{path}: {found.node.name}.{name} has the arguments ({ast.unparse(theirs.args)}), "
                f"and {ours.name}.{name} has ({ast.unparse(mine.args)})"
            )


def _has_required_arguments(name: str, method: ast.FunctionDef) -> bool:
    """Returns whether this is a constructor that the engine calls. Without required arguments, our class has a constructor of its own."""
    return name == "__init__" and len(method.args.args) - len(method.args.defaults) > 1


def _accepts(ours: ast.arguments, theirs: ast.arguments) -> bool:
    """Returns whether our method accepts every call of theirs."""
    our_names, their_names = ([a.arg for a in args.posonlyargs + args.args] for args in (ours, theirs))
    our_all, their_all = (
        {*names, *(a.arg for a in args.kwonlyargs)} for names, args in ((our_names, ours), (their_names, theirs))
    )
    required = our_names[: len(our_names) - len(ours.defaults)]
    is_in_order = [name for name in their_names if name in our_names] == [
        name for name in our_names if name in their_names
    ]
    return (ours.kwarg is not None or their_all <= our_all) and set(required) <= their_all and is_in_order


def _missing_attributes(source: _Source, their_name: str, attributes: list[str]) -> Iterator[str]:
    module, _, name = their_name.rpartition(".")
    found = source.find(their_name)
    if found is None or not isinstance(found.node, ast.ClassDef):
        yield f"{source.path(module)} has no class {name}"
        return
    members = source.members(found)
    for wanted in attributes:
        if not any(each in members for each in wanted.split("|")):
            yield f"{source.path(found.module)}: {name} has no {wanted.replace('|', ' or ')}"


def _statements(tree: ast.Module) -> Iterator[ast.stmt]:
    """Returns the statements of a module, with those in its `if` and `try` blocks."""
    for node in tree.body:
        yield from (
            (n for n in ast.walk(node) if isinstance(n, ast.stmt)) if isinstance(node, (ast.If, ast.Try)) else [node]
        )


def _defined(node: ast.AST) -> list[str]:
    """Returns the names that a statement defines."""
    if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
        return [node.name]
    targets = node.targets if isinstance(node, ast.Assign) else [node.target] if isinstance(node, ast.AnnAssign) else []
    return [target.id for target in targets if isinstance(target, ast.Name)]


def _origin(node: ast.ImportFrom, module: str, is_package: bool) -> str:
    """Returns the full name of the module from which this statement of `module` imports."""
    if node.level == 0:
        return node.module or ""
    parents = module.split(".")
    parents = parents[: len(parents) - node.level + is_package]
    return ".".join([*parents, *filter(None, [node.module])])
