"""Which of vLLM's settings can change the KV cache.

Each setting is either part of the identity or declared harmless, and a test fails for any other. A setting of a newer
release counts as part of the identity. Harmless settings change at most the rounding: they decide where, when and with
which kernel a token is computed. The layout has the block sizes, the order of the dimensions, and the parallelism.

Stored namespaces are found by the digest of these settings. Counting another one empties the caches of all users.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterator
from typing import Any, NamedTuple

from ..identity import model_settings, plain


class Section(NamedTuple):
    """The settings of one of vLLM's configuration classes, separated by spaces."""

    identity: str = ""
    """Their values are part of the identity."""
    derived: str = ""
    """They count through their effect, which `settings_of` or `identity_of` reads: files, types, or a section."""
    harmless: str = ""

    def undeclared(self, names: list[str]) -> list[str]:
        declared = " ".join(self).split()
        return [name for name in names if name not in declared and not name.startswith(("_", "DEFAULT_"))]


_MULTIMODAL_HARMLESS = """language_model_only enable_mm_embeds mm_processor_cache_gb mm_processor_cache_type
    mm_hasher_algorithm mm_shm_cache_max_object_size_mb mm_shm_cache_buffer_name mm_encoder_only mm_encoder_tp_mode
    mm_encoder_attn_backend mm_encoder_fp8_scale_save_path mm_encoder_fp8_scale_save_margin interleave_mm_strings
    skip_mm_profiling mm_tensor_ipc mm_ipc_gpu_memory_gb mm_device_do_normalize mm_encoder_fp8_scale_save_every_wrap"""
_MULTIMODAL_IDENTITY = """media_io_kwargs mm_processor_kwargs mm_encoder_attn_dtype mm_encoder_fp8_scale_path
    video_pruning_rate video_pruning_method"""

SECTIONS = {
    "VllmConfig": Section(
        identity="additional_config diffusion_config num_hash_lookahead_tokens",
        derived="""model_config cache_config parallel_config device_config load_config attention_config mamba_config
            lora_config speculative_config quant_config model_share_config""",
        harmless="""scheduler_config offload_config aux_output_config engram_config kernel_config watermark_config
            structured_outputs_config observability_config logging_config compilation_config profiler_config
            kv_transfer_config kv_events_config ec_transfer_config ec_events_config ec_manager_config reasoning_config
            watchdog_config instance_id optimization_level performance_mode weight_transfer_config shutdown_timeout""",
    ),
    "ModelConfig": Section(
        identity="""dtype quantization quantization_config runner convert code_revision disable_sliding_window
            model_class_overrides model_impl""",
        derived=f"""model model_weights revision trust_remote_code hf_config hf_text_config hf_config_path hf_overrides
            config_format max_model_len seed multimodal_config {_MULTIMODAL_IDENTITY}""",
        harmless=f"""tokenizer tokenizer_mode tokenizer_revision is_submodel_config word_embeddings_untied_by_checkpoint
            allowed_local_media_path allowed_media_domains spec_target_max_model_len allow_deprecated_quantization
            enforce_eager return_sampling_mask max_logprobs logprobs_mode use_fp64_gumbel enable_trace_replay
            disable_cascade_attn skip_tokenizer_init enable_prompt_embeds served_model_name hf_token generation_config
            override_generation_config enable_sleep_mode sleep_preserve_parameter_names sleep_mode_backend
            sleep_mode_offload_cudagraph enable_nccl_comm_suspend enable_cumem_allocator logits_processors
            io_processor_plugin renderer_num_workers pooler_config limit_mm_per_prompt mm_processor_device
            masked_token_ids checkpoint_prepare_on_startup {_MULTIMODAL_HARMLESS}""",
    ),
    "MultiModalConfig": Section(
        identity=_MULTIMODAL_IDENTITY, harmless=f"limit_per_prompt allow_missing_mm_embeddings {_MULTIMODAL_HARMLESS}"
    ),
    "CacheConfig": Section(
        identity="""cache_dtype sliding_window kv_cache_dtype_skip_layers mamba_cache_dtype mamba_ssm_cache_dtype
            mamba_page_size_padded skip_page_size_padded use_replayssm replayssm_buffer_len use_kda_recoverssm
            kv_sharing_fast_prefill swa_bounded_replay sliding_window_cache_dtype""",
        derived="block_size kv_cache_layout prefix_match_unit prefix_caching_hash_algo mamba_block_size",
        harmless="""user_specified_block_size gpu_memory_utilization is_attention_free num_gpu_blocks_override
            enable_prefix_caching prefix_cache_retention_interval mamba_cache_mode enable_mamba_shared_prefix_checkpoint
            num_gpu_blocks num_cpu_blocks effective_attention_block_size kv_cache_size_tokens kv_cache_max_concurrency
            hash_block_size cache_hit_alignment_tokens kv_cache_memory_bytes kv_offloading_size kv_offloading_backend
            enable_extensible_kv_cache simple_cpu_offload_num_blocks""",
    ),
    "ParallelConfig": Section(
        identity="dcp_kv_cache_interleave_size cp_kv_cache_interleave_size",
        derived="pipeline_parallel_size tensor_parallel_size prefill_context_parallel_size decode_context_parallel_size",
        harmless="""data_parallel_size data_parallel_size_local data_parallel_rank data_parallel_rank_local
            data_parallel_master_ip data_parallel_rpc_port dp_sync_interval data_parallel_master_port
            data_parallel_backend data_parallel_external_lb data_parallel_hybrid_lb data_parallel_index
            data_parallel_coordinator_startup_timeout_seconds is_moe_model enable_hc_sp enable_expert_parallel
            enable_batch_sharded_sampling enable_ep_weight_filter enable_eplb eplb_config expert_placement_strategy
            all2all_backend mori_ep_v2 max_parallel_loading_workers disable_custom_all_reduce enable_shm_tensor_arena
            enable_elastic_ep elastic_ep_max_dp_size enable_dbo ubatch_size dbo_schedule dbo_decode_token_threshold
            dbo_prefill_token_threshold disable_nccl_for_dp_synchronization ray_workers_use_nsight ray_runtime_env
            placement_group distributed_executor_backend worker_cls worker_extension_cls master_addr master_port
            node_rank nnodes numa_bind numa_bind_nodes numa_bind_cpus assigned_physical_gpu_ids
            distributed_timeout_seconds cpu_distributed_timeout_seconds world_size rank dcp_comm_backend dcp_q_replicate
            enable_fault_tolerance fault_tolerance_config all2all_timeout_seconds""",
    ),
    "DeviceConfig": Section(identity="device_type", harmless="device"),
    "LoadConfig": Section(
        derived="load_format download_dir",
        harmless="""safetensors_load_strategy safetensors_prefetch_num_threads safetensors_prefetch_block_size
            shuffle_safetensors_files model_loader_extra_config device ignore_patterns use_tqdm_on_load
            pt_load_map_location release_weight_page_cache""",
    ),
    "AttentionConfig": Section(
        identity="""use_prefill_query_quantization disable_flashinfer_q_quantization indexer_kv_dtype
            indexer_logits_dtype use_non_causal sparse_mla_force_mqa flashinfer_paged_backend""",
        derived="backend backend_per_kind",
        harmless="""minimax_m3_msa_decode_backend flash_attn_version flash_attn_max_num_splits_for_cuda_graph
            tokenspeed_mla_min_split_kv tq_max_kv_splits_for_cuda_graph use_trtllm_attention trtllm_ragged_backend
            mla_prefill_backend indexer_sparse_logits indexer_decode_cp hisparse_config sparse_mla_shard_q
            sparse_mla_shard_q_mode sparse_mla_shard_q_min_tokens minimax_m3_indexer_cp
            sparse_mla_prefill_workspace_factor flex_attn_block_m flex_attn_block_n flex_attn_q_block_size
            flex_attn_kv_block_size indexer_tp_shard_min_rows""",
    ),
    "MambaConfig": Section(
        identity="backend prefill_backend",
        harmless="enable_stochastic_rounding stochastic_rounding_philox_rounds ssu_algorithm",
    ),
    "LoRAConfig": Section(
        identity="lora_dtype target_modules enable_tower_connector_lora enable_embedding_modules",
        derived="default_mm_loras",
        harmless="""max_lora_rank max_expert_lora_rank max_loras fully_sharded_loras max_cpu_loras split_k_reduction
            specialize_active_lora enable_mixed_moe_lora_format enable_moe_shared_loras max_lora_cls_labels""",
    ),
    "SpeculativeConfig": Section(
        identity="""method custom_method kv_cache_dtype parallel_drafting prefill_context_kv_only speculator_options
            disable_lookahead_block_hashes""",
        derived="""model subfolder revision code_revision quantization attention_backend draft_model_config
            num_speculative_tokens""",
        harmless="""enforce_eager draft_tensor_parallel_size tensor_parallel_size moe_backend
            max_model_len index_share_for_mtp_iteration disable_padded_drafter_batch disable_eagle_block_drop
            use_local_argmax_reduction use_heterogeneous_vocab prompt_lookup_max prompt_lookup_min target_model_config
            target_parallel_config num_speculative_tokens_per_batch_size draft_parallel_config draft_load_config
            draft_decode_context_parallel_size draft_enable_eplb resolved_draft_num_redundant_experts
            draft_lm_head_quantization suffix_decoding_max_tree_depth suffix_decoding_max_cached_requests
            suffix_decoding_max_spec_factor suffix_decoding_min_token_prob suffix_decoding_corpus_tokens
            rejection_sample_method synthetic_acceptance_rates synthetic_acceptance_length enable_adaptive_verification
            draft_sample_method dspark_draft_topk xpress_topc fly_window_size fly_entropy_threshold fly_entropy_top_k
            prefill_skip_draft_verification draft_temperature_scale""",
    ),
}

VARIABLES = """VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT VLLM_SSM_CONV_STATE_LAYOUT VLLM_MLA_DISABLE VLLM_VIDEO_LOADER_BACKEND
    VLLM_MOE_ROUTING_SIMULATION_STRATEGY VLLM_HUMMING_INPUT_QUANT_CONFIG VLLM_HUMMING_ONLINE_QUANT_CONFIG
    VLLM_MARLIN_INPUT_DTYPE VLLM_FP8_MOE_REQUANT VLLM_FP8_MOE_REQUANT_ACT VLLM_ROCM_MUSE_MOE_ONLINE_QUANT
    VLLM_ROCM_QUICK_REDUCE_QUANTIZATION VLLM_DEEPEPLL_NVFP4_DISPATCH VLLM_B12X_MOE_FP4_FORCE_A16 VLLM_CPU_INT4_W4A8
    VLLM_FLOAT32_MATMUL_PRECISION"""
"""The environment variables that reorder bytes, quantize, or change inputs. The others are left to the probe."""


def settings_of(vllm_config: Any) -> dict[str, object]:
    """Returns the settings that decide the KV cache of requests without an adapter."""
    found = {
        name: _values(name, config)
        for name, config in (
            ("VllmConfig", vllm_config),
            ("CacheConfig", vllm_config.cache_config),
            ("ParallelConfig", vllm_config.parallel_config),
            ("DeviceConfig", vllm_config.device_config),
            ("LoadConfig", vllm_config.load_config),
            ("AttentionConfig", vllm_config.attention_config),
            ("MambaConfig", vllm_config.mamba_config),
        )
    }
    found["model"] = _model(vllm_config.model_config)
    found["environment"] = {name: os.environ[name] for name in VARIABLES.split() if name in os.environ}
    if vllm_config.load_config.load_format == "dummy":
        found["dummy"] = {"seed": vllm_config.model_config.seed}
    model = vllm_config.model_config
    if (model.is_hybrid or model.is_attention_free) and vllm_config.num_speculative_tokens:
        # A convolution state has a row for each drafted token, and padding can hide that from the layout.
        found["drafted tokens"] = {"count": vllm_config.num_speculative_tokens}
    if (draft := draft_of(vllm_config)) is not None:
        found["draft"] = _model(draft) | _values("SpeculativeConfig", vllm_config.speculative_config)
    return dict(found)


def adapter_settings_of(vllm_config: Any) -> dict[str, object]:
    """Returns the settings that only count for requests with an adapter."""
    return _values("LoRAConfig", vllm_config.lora_config)


def draft_of(vllm_config: Any) -> Any | None:
    """Returns the configuration of a draft model, whose KV cache is in the same blocks. Guessing from n-grams has none."""
    draft = getattr(vllm_config.speculative_config, "draft_model_config", None)
    return None if draft is vllm_config.model_config else draft


def _model(config: Any) -> dict[str, object]:
    found = _values("ModelConfig", config) | _values("MultiModalConfig", config.multimodal_config)
    found["config"] = model_settings(config.hf_config)
    if any(kind in ("longrope", "su", "dynamic") for kind in _rope_types(found["config"])):
        # vLLM chooses the frequencies of these kinds by the longest context that it serves.
        found["max_model_len"] = config.max_model_len
    return found


def _values(section: str, config: Any) -> dict[str, object]:
    if config is None:
        return {}
    names = [field.name for field in dataclasses.fields(config)]
    counted = SECTIONS[section].identity.split() + SECTIONS[section].undeclared(names)
    return {name: plain(getattr(config, name)) for name in names if name in counted}


def _rope_types(settings: object) -> Iterator[object]:
    if isinstance(settings, dict):
        for key, value in settings.items():
            yield from [value] if key in ("rope_type", "type") else _rope_types(value)
