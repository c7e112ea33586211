"""Tiny models of today's architectures, with random weights that make the output depend on the whole KV cache."""

from pathlib import Path

import torch
import transformers
from safetensors.torch import save_file

VOCABULARY = 8192
WIDTH = 256
COMMON: dict[str, object] = {
    "vocab_size": VOCABULARY,
    "hidden_size": WIDTH,
    "intermediate_size": 2 * WIDTH,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 8192,
    "tie_word_embeddings": False,
    "bos_token_id": 0,
    "eos_token_id": 1,
    "pad_token_id": None,
}
CONFIGS: dict[str, tuple[str, dict[str, object]]] = {
    "llama": ("llama", {}),
    # A token has 512 KiB of KV cache, so that a GPU is full within seconds.
    "large cache": (
        "llama",
        {"num_hidden_layers": 32, "num_attention_heads": 32, "num_key_value_heads": 32, "head_dim": 128},
    ),
    "gemma": ("gemma3_text", {"head_dim": 32, "query_pre_attn_scalar": 32, "sliding_window": 128}),
    "only windows": ("mistral", {"sliding_window": 100}),
    "gated delta": (
        "qwen3_5_text",
        {
            "head_dim": 64,
            "num_hidden_layers": 6,
            "layer_types": ["linear_attention", "linear_attention", "full_attention"] * 2,
            "linear_num_key_heads": 2,
            "linear_num_value_heads": 2,
            "linear_key_head_dim": 64,
            "linear_value_head_dim": 64,
            "rope_parameters": {"rope_type": "default", "rope_theta": 10_000.0, "partial_rotary_factor": 0.25},
        },
    ),
    "mamba2": (
        "granitemoehybrid",
        {
            "layer_types": ["mamba", "mamba", "attention", "mamba"],
            "num_local_experts": 0,
            "num_experts_per_tok": 0,
            "shared_intermediate_size": 2 * WIDTH,
            "mamba_n_heads": 8,
            "mamba_d_head": 64,
            "mamba_d_state": 32,
            "mamba_chunk_size": 32,
            "attention_multiplier": 0.125,
            "position_embedding_type": "nope",
        },
    ),
    "convolution": ("lfm2", {"layer_types": ["conv", "full_attention"] * 2, "conv_dim": WIDTH, "block_dim": WIDTH}),
    "mla": (
        "deepseek_v3",
        {
            "num_hidden_layers": 2,
            "first_k_dense_replace": 2,
            "num_key_value_heads": 4,
            "q_lora_rank": None,
            "kv_lora_rank": 512,
            "qk_rope_head_dim": 64,
            "qk_nope_head_dim": 64,
            "v_head_dim": 64,
        },
    ),
    # The kernels for GPUs need heads of the published sizes, which are the defaults.
    "mla for gpus": ("deepseek_v3", {"num_attention_heads": 64, "num_key_value_heads": 64, "first_k_dense_replace": 4}),
    "sparse mla": ("deepseek_v32", {"num_attention_heads": 64, "num_key_value_heads": 64, "first_k_dense_replace": 4}),
}


def model(name: str, root: Path, **changed: object) -> str:
    """Returns the folder of a model, and writes it if it does not exist."""
    folder = root / name.replace(" ", "-")
    if not folder.exists():
        kind, settings = CONFIGS[name]
        config = transformers.AutoConfig.for_model(kind, **COMMON | settings | changed)
        _sensitive(transformers.AutoModelForCausalLM.from_config(config)).save_pretrained(folder)
    return str(folder)


def eagle_draft(root: Path) -> str:
    """Returns the folder of a draft for `llama`: one layer, which gets a hidden state and an embedding."""
    folder = root / "eagle"
    if not folder.exists():
        config = transformers.LlamaConfig(**COMMON | {"num_hidden_layers": 1}, architectures=["LlamaForCausalLM"])
        draft = transformers.LlamaModel(config)
        draft.fc = torch.nn.Linear(2 * WIDTH, WIDTH, bias=False)
        del draft.norm, draft.layers[0].input_layernorm
        config.save_pretrained(folder)
        save_file(_sensitive(draft).state_dict(), folder / "model.safetensors", metadata={"format": "pt"})
    return str(folder)


@torch.no_grad()
def _sensitive(module: torch.nn.Module) -> torch.nn.Module:
    numbers = torch.Generator().manual_seed(41)
    for name, weight in module.named_parameters():
        if name.endswith("A_log"):
            # A state that decays quickly would be right again after a few tokens.
            weight.fill_(-6.0)
        elif weight.dim() > 1:
            gain = 1.8 if any(word in name for word in ("attn", "mamba", "conv")) else 1.0
            weight.normal_(0.0, 1.0 if "embed" in name else gain / weight.shape[-1] ** 0.5, generator=numbers)
    return module.to(torch.bfloat16)
