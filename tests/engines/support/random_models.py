"""Configurations for each kind of model that the connector supports. They have few layers, and random sizes."""

from random import Random
from typing import Any


def families(random: Random) -> dict[str, tuple[str, dict[str, Any]]]:
    """Returns vLLM's architecture for each `model_type`, and the fields that differ from its defaults."""
    pick = lambda *values: random.choice(values)
    count = random.choice((4, 6))
    period = pick(2, count)
    window = pick(128, 512, 1000)

    def layers(other: object, full: object = "full_attention") -> list[object]:
        return [other if (index + 1) % period else full for index in range(count)]

    fulls = [index for index in range(count) if (index + 1) % period == 0]
    others = [index for index in range(count) if index not in fulls]
    plain = {"num_hidden_layers": count, "vocab_size": 4096, "pad_token_id": 0, "bos_token_id": 0, "eos_token_id": 1}
    heads = plain | {"num_attention_heads": 16, "num_key_value_heads": pick(1, 2, 4), "head_dim": pick(64, 128)}
    wide = heads | {"head_dim": 128}
    windows = heads | {"layer_types": layers("sliding_attention"), "sliding_window": window}
    delta = heads | {"layer_types": layers("linear_attention"), "head_dim": 256, "linear_num_value_heads": pick(16, 32)}
    delta |= {"mamba_ssm_dtype": pick("float32", "bfloat16")}
    latent = plain | {"kv_lora_rank": 512, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128}
    experts = {"num_experts": pick(16, 64), "moe_intermediate_size": pick(512, 1024)}
    kda = {"full_attn_layers": [index + 1 for index in fulls], "kda_layers": [index + 1 for index in others]}
    kda |= {"num_heads": pick(8, 16), "head_dim": 128, "short_conv_kernel_size": 4}
    kimi = latent | experts | {"linear_attn_config": kda, "mla_use_nope": True, "num_experts_per_token": 4}
    indexer = {"dsa_layers": kda["full_attn_layers"], "index_topk": 2048, "index_head_dim": 128, "index_n_heads": 32}
    glm = plain | dict.fromkeys(("mhc", "indexer_rope_interleave", "mla_use_nope"), True)
    glm |= {"topk_method": "noaux_tc", "scoring_func": "sigmoid"}
    ling = plain | {"no_kda_lora": True, "layer_group_size": period}
    inkling = wide | {"num_key_value_heads": 4, "swa_num_key_value_heads": pick(4, 8), "local_layer_ids": others}
    gate = dict.fromkeys(("norm_after_topk", "use_gate_bias", "use_global_scale"), True)
    gate |= {"gate_activation": "sigmoid", "final_logit_softcapping": None}
    mimo = {"hybrid_layer_pattern": layers(1, 0), "sliding_window_size": window, "moe_layer_freq": [0] + [1] * count}
    mimo |= {"swa_num_attention_heads": 16, "swa_num_key_value_heads": 4, "swa_head_dim": 192, "swa_v_head_dim": 128}
    pooled = {"indexer_budget": 2048, "indexer_compress_ratio": 4, "indexer_head_dim": 128, "indexer_kv_heads": 1}
    v41 = plain | {
        "hidden_size": 4096,
        "num_attention_heads": 64,
        "head_dim": 512,
        "qk_rope_head_dim": 64,
        "q_lora_rank": 1024,
    }
    v41 |= {
        "o_lora_rank": 1024,
        "o_groups": 8,
        "index_head_dim": 128,
        "index_n_heads": 32,
        "index_topk": 512,
        "hc_mult": 4,
    }
    v41 |= {"hc_eps": 1e-6, "hc_sinkhorn_iters": 20, "rms_norm_eps": 1e-6, "sliding_window": 128, "hidden_act": "silu"}
    v41 |= {"n_routed_experts": 256, "n_shared_experts": 1, "num_experts_per_tok": 6, "moe_intermediate_size": 2048}
    v41 |= {
        "norm_topk_prob": True,
        "swiglu_limit": 10.0,
        "rope_theta": 1e4,
        "compress_rope_theta": 1e4,
        "num_key_value_heads": 1,
    }
    v41 |= {
        "max_position_embeddings": 4096,
        "rope_parameters": {"rope_type": "default"},
        "scoring_func": "sqrtsoftplus",
    }
    v41 |= {"compress_ratios": [0, 2, 2, 1, 1, 1], "kv_source_layer_ids": [1, 3], "index_source_layer_ids": [1, 3]}
    muse = windows | {"hidden_size": 2048, "hidden_act": "silu", "attention_bias": False, "num_shared_experts": 0}
    muse |= {"mlp_layer_types": ["dense"] + ["sparse"] * (count - 1), "layer_rope_theta": layers(1e4, 0)}
    muse |= {"rope_parameters": {"rope_type": "default", "rope_theta": 1e4}, "max_position_embeddings": 4096}
    muse |= {"intermediate_size": 4096, "moe_intermediate_size": 1024, "moe_hidden_size": 1024}
    muse |= {"num_local_experts": 16, "num_experts_per_tok": 4, "final_logit_softcapping": None}
    muse |= dict.fromkeys(("rms_norm_eps", "post_norm_eps"), 1e-5)
    muse |= dict.fromkeys(("output_multiplier", "qk_scale_factor", "routed_scaling_factor"), 1.0)
    muse |= {"residual_gate_temperature": 1.0, "tie_word_embeddings": False}
    # vLLM refuses more ranks than KV heads for it.
    muse |= {"num_key_value_heads": 4}
    sparse = {"index_topk": 2048, "index_head_dim": 128, "index_n_heads": 32}
    dots = {"swa_kv_lora_rank": 1024, "swa_q_lora_rank": 1024, "swa_num_attention_heads": 64, "swa_rope_theta": 1e4}
    dots |= {"swa_qk_nope_head_dim": 192, "swa_qk_rope_head_dim": 64, "swa_v_head_dim": 128}
    dots |= dict.fromkeys(("attention_gate_type", "swa_attention_gate_type"), "headwise")
    dots |= {"layer_types": layers("sliding_attention"), "sliding_window_size": window}
    params = {"n_layers": count, "dim": 4096, "n_heads": 64, "n_kv_heads": 64, "hidden_dim": 8192, "norm_eps": 1e-6}
    moe = {"num_experts": 64, "expert_hidden_dim": 1024, "num_experts_per_tok": 4, "first_k_dense_replace": 1}
    moe |= dict.fromkeys(("num_shared_experts", "route_every_n", "num_expert_groups", "num_expert_groups_per_tok"), 1)
    params |= {"rope_theta": 1e4, "yarn": {"factor": 2, "original_max_position_embeddings": 2048, "apply_scale": False}}
    params |= {"q_lora_rank": None, "moe": moe | {"routed_scale": 1.0}}
    params |= {"dsa": sparse | {"norm_eps": 1e-6, "ssmax_scaling": None, "sharing": pick("full", "full,shared")}}
    params |= {"kv_sharing": {"source_layers_str": ",".join(str(min(n, count - 2)) for n in range(count))}}
    return {
        "llama": ("Llama", heads | {"num_attention_heads": 4, "num_key_value_heads": 4}),
        "qwen3_moe": ("Qwen3Moe", heads | experts),
        "mistral": ("Mistral", heads | {"sliding_window": window}),
        "gpt_oss": ("GptOss", heads | {"sliding_window": window, "num_key_value_heads": 4}),
        "gemma4_text": ("Gemma4", windows | {"global_head_dim": 256, "hidden_size_per_layer_input": 0}),
        "llama4_text": ("Llama4", heads | {"attention_chunk_size": 1024}),
        "mimo_v2_flash": ("MiMoV2Flash", windows | mimo | {"head_dim": 192, "layernorm_epsilon": 1e-5}),
        "ergo": ("Ergo", wide | experts | {"first_dense_intermediate_size": 4096, "shared_intermediate_size": 512}),
        "laguna": ("Laguna", windows | experts | {"head_dim": 128}),
        "beam": ("Beam", windows | experts),
        "muse_spark_text": ("MuseSpark", muse),
        "inkling_text": ("Inkling", inkling | {"use_embed_norm": True, "q_bias": False, "o_bias": False} | gate),
        "inkling2": ("Inkling2ForConditionalGeneration", {"text_config": inkling}),
        "deepseek_v3": ("DeepseekV3", plain),
        "glm_moe_dsa": ("GlmMoeDsa", plain | {"index_topk_freq": pick(1, 2, 4)}),
        "mistral_large_4": ("MistralLarge4", latent | params),
        "dots3_note": ("Dots3Note", plain | sparse | dots | {"apply_mla_qkv_lora_rescale": False}),
        "hy_v4": ("HYV4", plain | {"layer_types": ["indexed_attention"] * count}),
        "hy_v4_flash": ("HYV4Flash", plain | {"layer_types": layers("sliding_attention", "indexed_attention")}),
        "minimax_m3_vl_text": ("MiniMaxM3Sparse", plain | {"layer_types": layers("minimax_m3_sparse")}),
        "deepseek_v4": (
            "DeepseekV4",
            plain | {"compress_ratios": [0, 4, 128, *(pick(4, 128) for _ in range(count - 3))]},
        ),
        "deepseek_v41": ("DeepseekV41", v41),
        "qwen3_5_text": ("Qwen3_5", delta),
        "qwen4_exp_text": (
            "Qwen4Exp",
            delta | pooled | {"indexer_n_heads": 4, "partial_rotary_factor": 0.25, "output_gate_type": "sigmoid"},
        ),
        "nemotron_h": ("NemotronH", wide | {"num_hidden_layers": 4, "mamba_num_heads": pick(16, 32)}),
        "falcon_h1": ("FalconH1", heads | {"mamba_d_state": pick(64, 128)}),
        "lfm2": (
            "Lfm2",
            plain | {"full_attn_idxs": fulls, "block_dim": 2560, "conv_dim": 2560, "block_auto_adjust_ff_dim": False},
        ),
        "kimi_linear": ("KimiLinear", kimi | {"routed_expert_hidden_size": pick(None, 2048), "num_shared_experts": 1}),
        "kimi_k31": (
            "KimiK31ForConditionalGeneration",
            {"text_config": kimi | {"q_lora_rank": 1536, "dsa_config": indexer, "mla_use_output_gate": True}},
        ),
        "bailing_moe_v3_vl": ("BailingMoeV3VLForConditionalGeneration", {"text_config": ling}),
        "glm5_next_text": ("Glm5Next", glm | {"index_kpool": 4, "linear_num_heads": pick(8, 16)}),
    }
