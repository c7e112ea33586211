"""The kinds of model, and how vLLM starts with each. They are so small that a prompt takes milliseconds."""

import functools
import gc
import shutil

import cpu_modes
from harness import MODELS
from quick_engine import QuickEngine

from . import in_engine

_SMALL = {"hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 2, "num_hidden_layers": 2}
_CHANGED = {
    "gemma": {"layer_types": ["sliding_attention", "full_attention"]},
    "gated delta": {"layer_types": ["linear_attention", "full_attention"]},
    "mamba2": {"layer_types": ["mamba", "attention"], "mamba_n_heads": 2, "shared_intermediate_size": 128},
    "convolution": {"layer_types": ["conv", "full_attention"], "conv_dim": 64, "block_dim": 64},
}
_RECURRENT = {"mamba_cache_mode": "align"}
_BF16 = {"dtype": "bfloat16"}
_POOLING = {"runner": "pooling", "convert": "embed"}
_ROPE_OF_PYTORCH = {"compilation_config": {"custom_ops": ["all", "-rotary_embedding"]}}
"""As in a compiled engine. The kernel for CPUs takes the heads of LFM2 for tokens, which a test demonstrates."""
KINDS = {
    "window": ("gemma", {}),
    "mamba2": ("mamba2", _RECURRENT),
    "full": ("llama", {}),
    "gated delta": ("gated delta", _RECURRENT | _BF16),
    "adapters": ("llama", _BF16 | {"enable_lora": True, "max_lora_rank": 8}),
    "embed": ("gemma", _POOLING),
    "only windows": ("only windows", {}),
    "convolution": ("convolution", _RECURRENT | _ROPE_OF_PYTORCH),
    "images": ("vision", {"limit_mm_per_prompt": {"image": 1}}),
    "token_embed": ("llama", _POOLING | {"pooler_config": {"task": "token_embed"}}),
}
"""The architecture, and the engine arguments that it needs."""


def start(kind, folder, transfer=None, config=None, **arguments):
    """Returns an engine that is connected, and whose steps wait for the server. `config` changes the model."""
    log = folder / ("kept.log" if transfer else "alone.log")
    engine = QuickEngine(log, transfer, **arguments_of(kind, folder, config, **arguments))
    engine.first_answers = engine.call(in_engine.warm_up)
    return engine


def arguments_of(kind, folder, config=None, **arguments):
    """Returns those of a `QuickEngine`."""
    architecture, needed = KINDS[kind]
    arguments = {"model": str(folder / architecture.replace(" ", "-"))} | needed | arguments
    return arguments | {"before": functools.partial(_prepare, architecture, config or {}, folder, arguments)}


def _prepare(architecture, config, folder, arguments):
    """Runs in the engine's process, which has imported transformers already."""
    import torch
    from changes import variants
    from kvkeep._check import architectures

    # Collections, and compiling the function for logprobs, would take half of the start.
    gc.freeze()
    torch.compiler.set_stance("force_eager")
    language = "llama" if architecture == "vision" else architecture
    model = architectures.model(language, folder, **_SMALL | _CHANGED.get(language, {}) | config)
    for file in (MODELS / "small").glob("tokenizer*"):
        shutil.copy2(file, model)
    if architecture == "vision" and not (folder / "vision").exists():
        variants.vision_model(folder, model)
    for number in (1, 2):
        if not (adapter := folder / f"adapter-{number}").exists():
            variants.write_adapter(adapter, number, _SMALL)
    if architecture == "mamba2":
        cpu_modes.end_steps_at_checkpoints()
    if arguments.get("async_scheduling"):
        cpu_modes.schedule_asynchronously()
    cpu_modes.rewind_generators()
    in_engine.wait_for_the_server()
