"""Every name in vLLM's lists is either drawn with some values, or left out for a reason."""

_NGRAM = {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_min": 1, "prompt_lookup_max": 3}
ENGINE = {
    "async_scheduling": [True],
    "block_size": [64, 128],
    "disable_cascade_attn": [False],
    "disable_chunked_mm_input": [True],
    "disable_hybrid_kv_cache_manager": [True],
    "disable_sliding_window": [True],
    "dtype": ["bfloat16"],
    "enable_chunked_prefill": [False],
    "enable_mamba_shared_prefix_checkpoint": [True],
    "enable_prefix_caching": [None, True, False],
    "enable_prompt_embeds": [True],
    "kv_cache_memory_bytes": [1_250_000],
    "kv_cache_metrics": [True],
    "logprobs_mode": ["raw_logits"],
    "long_prefill_token_threshold": [100, 256],
    "long_prefill_token_threshold_adaptive": [True],
    "mamba_block_size": [256],
    "mamba_cache_dtype": ["float32"],
    "mamba_ssm_cache_dtype": ["float32"],
    "max_loras": [2],
    "max_num_active_seqs": [1],
    "max_num_batched_tokens": [150, 256],
    "max_num_scheduled_tokens": [140],
    "max_num_seqs": [1, 2],
    "mm_processor_cache_gb": [0],
    "prefix_cache_retention_interval": [None, 256],
    "prefix_caching_hash_algo": ["sha256_cbor"],
    "prefix_match_unit": [16],
    "scheduler_reserve_full_isl": [False],
    "scheduling_policy": ["priority"],
    "speculative_config": [_NGRAM],
    "watermark": [0.1],
}
_TRANSFERS = [{"do_remote_decode": True}, {"max_load_tokens": 300}, {"kvkeep": {"session": "bob", "replace": True}}]
SAMPLING = {
    "allowed_token_ids": [[20, 21, 22]],
    "bad_words": [["ba"]],
    "extra_args": [{"kv_transfer_params": each} for each in _TRANSFERS],
    "frequency_penalty": [0.5],
    "ignore_eos": [True],
    "logit_bias": [{1: 3.0}],
    "logprobs": [10],
    "max_tokens": [2, 40, 140],
    "min_p": [0.1],
    "min_tokens": [1],
    "n": [2, 3],
    "presence_penalty": [0.5],
    "prompt_logprobs": [0, 1],
    "repetition_detection": [{"max_pattern_size": 2, "min_count": 2}],
    "repetition_penalty": [1.3],
    "seed": [2],
    "skip_reading_prefix_cache": [True],
    "stop": [["ka", "x"]],
    "stop_token_ids": [list(range(16, 8000, 100))],
    "temperature": [0.8],
    "top_k": [3],
    "top_p": [0.5],
}
POOLING = {"use_activation": [False], "skip_reading_prefix_cache": [True, False]}
REQUEST = {
    "cache_salt": ["ada", "bob"],
    "lora_request": [1, 2],
    "mm_features": ["red", "blue"],
    "priority": [-1, 1],
    "prompt_embeds": [1, 2],
    "prompt_is_token_ids": [70],
    "resumable": [5, 70],
    "session_id": ["ada", "eve"],
}
"""Adapters and embeddings by number, an image by colour, the tokens before the embeddings, and those that follow later."""
IMAGE_IDS = [None, "unique", "counted"]
IMAGE_OPTIONS = [{}, {"do_center_crop": True}, {"do_normalize": False}]
LIMITS = {
    "max_load_tokens": [0, 100, 300],
    "max_offload_tokens": [0, 100, 300],
    "kv_load_tiers": [[], [{"medium": "cpu"}]],
}
"""In `kv_transfer_params`. None of the tiers is KVKeep's."""
ROLES = ["kv_both", "kv_consumer", "kv_producer"]
CONTROLS = {
    "reset_prefix_cache": [{}, {"reset_running_requests": True}, {"reset_connector": True}],
    "sleep": [{"level": 0}, {"level": 1}, {"level": 1, "mode": "keep"}, {"level": 2}],
    "reset_mm_cache": [{}],
}
DRAWN = {
    "EngineArgs": ENGINE,
    "SamplingParams": SAMPLING,
    "PoolingParams": POOLING,
    "EngineCoreRequest": REQUEST,
    "tasks": ["generate", "embed", "token_embed"],
    "LLM": CONTROLS,
}
LEFT_OUT = {
    "EngineArgs": {
        "the kind of model or the harness sets it": """model runner convert pooler_config enable_lora max_lora_rank
            limit_mm_per_prompt mamba_cache_mode max_model_len kv_transfer_config enforce_eager
            skip_tokenizer_init disable_log_stats""",
        "another form of a drawn one": """spec_method spec_model spec_tokens gpu_memory_utilization max_cpu_loras
            num_gpu_blocks_override""",
        "chooses the weights or the computation, which test_changes.py varies": """model_weights hf_config_path seed
            trust_remote_code download_dir safetensors_load_strategy safetensors_prefetch_num_threads load_format
            safetensors_prefetch_block_size config_format revision code_revision hf_token hf_overrides quantization
            model_class_overrides quantization_config allow_deprecated_quantization model_loader_extra_config
            ignore_patterns model_impl attention_backend pt_load_map_location lora_dtype lora_target_modules
            additional_config kv_cache_dtype kv_cache_dtype_skip_layers""",
        "needs several processes, as in test_vllm_deployments.py": """distributed_executor_backend master_addr nnodes
            pipeline_parallel_size master_port node_rank distributed_timeout_seconds cpu_distributed_timeout_seconds
            tensor_parallel_size prefill_context_parallel_size decode_context_parallel_size dcp_comm_backend
            dcp_q_replicate dcp_kv_cache_interleave_size cp_kv_cache_interleave_size data_parallel_size enable_hc_sp
            data_parallel_rank data_parallel_start_rank data_parallel_size_local data_parallel_address enable_eplb
            data_parallel_rpc_port data_parallel_hybrid_lb data_parallel_external_lb data_parallel_backend enable_dbo
            data_parallel_multi_port_external_lb enable_expert_parallel enable_batch_sharded_sampling ubatch_size
            enable_ep_weight_filter all2all_backend enable_elastic_ep elastic_ep_max_dp_size dp_sync_interval
            dbo_decode_token_threshold dbo_prefill_token_threshold disable_nccl_for_dp_synchronization eplb_config
            expert_placement_strategy max_parallel_loading_workers disable_custom_all_reduce enable_shm_tensor_arena
            fully_sharded_loras prefill_schedule_interval fault_tolerance_config enable_fault_tolerance
            mm_encoder_tp_mode mm_encoder_only ec_transfer_config ec_manager_config weight_transfer_config""",
        "needs a GPU, its model runner or a compiler": """cudagraph_capture_sizes max_cudagraph_capture_size numa_bind
            ir_op_priority numa_bind_nodes numa_bind_cpus device_ids moe_backend linear_backend offload_backend
            sparse_indexer_topk_backend cpu_offload_gb cpu_offload_params offload_group_size offload_num_in_group
            offload_prefetch_step offload_params compilation_config attention_config mamba_config kernel_config
            enable_flashinfer_autotune enable_sleep_mode sleep_mode_offload_cudagraph sleep_preserve_parameter_names
            enable_cumem_allocator enable_nccl_comm_suspend replayssm_buffer_len use_replayssm mamba_backend
            mamba_ssu_algorithm enable_mamba_cache_stochastic_rounding mamba_cache_philox_rounds optimization_level
            performance_mode gdn_prefill_backend kda_prefill_backend kda_decode_backend specialize_active_lora
            mm_encoder_attn_backend mm_encoder_attn_dtype mm_encoder_fp8_scale_path mm_encoder_fp8_scale_save_path
            mm_encoder_fp8_scale_save_margin mm_tensor_ipc mm_processor_device mm_ipc_gpu_memory_gb
            mm_device_do_normalize""",
        "needs a kind of model that is not drawn": """enable_return_routed_experts aux_output_config diffusion_config
            engram_config kv_sharing_fast_prefill swa_bounded_replay video_pruning_rate video_pruning_method
            default_mm_loras enable_tower_connector_lora enable_mixed_moe_lora_format enable_moe_shared_loras
            max_lora_cls_labels""",
        "acts before the scheduler or after the logits": """served_model_name tokenizer tokenizer_mode tokens_only
            tokenizer_revision allowed_local_media_path allowed_media_domains max_num_queued_reqs max_logprobs
            max_num_queued_tokens use_fp64_gumbel enable_trace_replay return_sampling_mask language_model_only
            enable_mm_embeds interleave_mm_strings media_io_kwargs mm_processor_kwargs mm_processor_cache_type
            mm_hasher_algorithm mm_shm_cache_max_object_size_mb renderer_num_workers skip_mm_profiling stream_interval
            structured_outputs_config reasoning_parser reasoning_config watermark_config generation_config
            override_generation_config shutdown_timeout fail_on_environ_validation""",
        "only reports": """aggregate_engine_logging ray_workers_use_nsight show_hidden_metrics_for_version log_level
            otlp_traces_endpoint collect_detailed_traces per_request_spec_decode_metrics kv_cache_metrics_sample
            custom_histogram_buckets cudagraph_metrics enable_layerwise_nvtx_tracing enable_mfu_metrics
            enable_logging_iteration_details jit_monitor_mode jit_monitor_verbose enable_mm_processor_stats
            profiler_config logging_config log_config_file use_tqdm_on_load kv_events_config""",
        "replaces the connector or a part of vLLM": """kv_offloading_size kv_offloading_backend scheduler_cls worker_cls
            worker_extension_cls logits_processors io_processor_plugin reasoning_parser_plugin""",
    },
    "SamplingParams": {
        "shapes the output": """flat_logprobs detokenize skip_special_tokens spaces_between_special_tokens output_kind
            include_stop_str_in_output stream_interval skip_clone output_text_buffer_length logprob_token_ids""",
        "needs an engine argument that is left out": """watermarking thinking_token_budget routed_experts_prompt_start
            trace_decode_token_ids""",
        "needs the model runner for GPUs": "prompt_logprob_token_ids prompt_logprob_start",
        "a thread compiles it, so that a seed would not repeat": "structured_outputs",
    },
    "PoolingParams": {
        "the kind of model sets it": "task",
        "acts after the hidden states": """dimensions step_tag_id returned_token_ids requires_token_ids
            late_interaction_params extra_kwargs output_kind""",
    },
    "EngineCoreRequest": {
        "every request has it": "request_id external_req_id prompt_token_ids sampling_params pooling_params arrival_time",
        "needs several processes": "data_parallel_rank client_index current_wave",
        "another form of a drawn one": "kv_hints abort_immediately",
        "only reports, or acts after the logits": "trace_headers reasoning_ended reasoning_parser_kwargs",
    },
    "tasks": {
        "another head on the same hidden states": "classify token_classify embed&token_classify plugin",
        "needs a model for audio": "transcription realtime",
    },
    "LLM": {
        "adds the drawn requests": """generate chat enqueue enqueue_chat wait_for_completion beam_search encode embed
            classify score""",
        "part of a sleep": "wake_up release_kv_cache_memory",
        "changes weights, as test_changes.py does": """collective_rpc apply_model init_weight_transfer_engine
            shutdown_weight_transfer_engine start_weight_update start_draft_weight_update update_weights
            finish_weight_update update_weight_version get_weight_version""",
        "does not reach the KV cache": """from_engine_args get_tokenizer get_world_size get_default_sampling_params
            start_profile stop_profile get_metrics""",
    },
}
