"""Tiny random models of each kind, and their tokenizer."""

import copy
import functools
import string

import peft
import tokenizers
import torch
import transformers

PAD, BOS, EOS, IMAGE = range(4)
_MERGES = [("a", "b"), ("a", "c")]
_WORDS = ["<pad>", "<s>", "</s>", "<image>", *string.ascii_letters, " ", *map("".join, _MERGES)]
TEXT = range(IMAGE + 1, len(_WORDS))
IMAGE_TOKENS = 4

_TINY = {
    "vocab_size": len(_WORDS),
    "hidden_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "tie_word_embeddings": False,
    "pad_token_id": PAD,
    "bos_token_id": BOS,
    "eos_token_id": EOS,
}
_LLAMA = _TINY | {"intermediate_size": 32, "num_key_value_heads": 1, "max_position_embeddings": 512}
_CLIP = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}


def _rope(kind, **more):
    return _LLAMA | {"rope_parameters": {"rope_type": kind, "rope_theta": 10000.0, **more}}


SUPPORTED = {
    "rope": ("llama", _LLAMA),
    "yarn, eager": (
        "qwen3",
        _rope("yarn", factor=4.0, original_max_position_embeddings=128)
        | {"head_dim": 8, "attn_implementation": "eager"},
    ),
    "lora": ("llama", _LLAMA),
    "experts": ("mixtral", _LLAMA | {"num_local_experts": 2}),
    "learned positions": ("gpt2", _TINY),
    "inner decoder": ("opt", _TINY | {"ffn_dim": 32}),
    "alibi": ("bloom", _TINY),
    "multi-query": ("falcon", _TINY),
    "images": (
        "llava",
        {
            "text_config": _LLAMA,
            "vision_config": _CLIP | {"image_size": 4, "patch_size": 2},
            "image_token_index": IMAGE,
        },
    ),
    "m-rope": (
        "qwen2_vl",
        {
            "text_config": _rope("default", mrope_section=[2, 3, 3]),
            "vision_config": {"depth": 1, "embed_dim": 8, "hidden_size": 32, "num_heads": 1, "patch_size": 2},
            "image_token_id": IMAGE,
        },
    ),
}
REFUSED = {
    "window": ("mistral", _LLAMA | {"sliding_window": 16}),
    "hybrid": ("lfm2", _LLAMA | {"layer_types": ["conv", "full_attention"]}),
    "recurrent": ("mamba", _TINY),
    "dynamic rope": ("llama", _rope("dynamic", factor=2.0)),
}
"""The constructor of a store must refuse these, so that no request fails later."""
_LATENT = _LLAMA | {"num_key_value_heads": 2, "q_lora_rank": 8, "kv_lora_rank": 8}
_KINDS = SUPPORTED | REFUSED | {"latent attention": ("deepseek_v3", _LATENT)}


def reads_images(kind):
    return "vision_config" in _KINDS[kind][1]


@torch.no_grad()
def build(kind, seed=1):
    """The weights are so large that the output depends on the whole KV cache."""
    name, settings = _KINDS[kind]
    auto = transformers.AutoModelForImageTextToText if reads_images(kind) else transformers.AutoModelForCausalLM
    torch.manual_seed(seed)
    model = auto.from_config(transformers.AutoConfig.for_model(name, **copy.deepcopy(settings)))
    model.generation_config.suppress_tokens = [IMAGE]
    if kind == "lora":
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", r=2, lora_alpha=1))
    for weight in model.parameters():
        if weight.dim() > 1:
            weight.normal_(0.0, 0.25)
    return model.eval()


@functools.cache
def assistant(kind):
    model = build(kind, seed=2)
    # With a threshold, a random model proposes single tokens.
    model.generation_config.assistant_confidence_threshold = 0
    return model


@functools.cache
def tokenizer():
    inner = tokenizers.Tokenizer(tokenizers.models.BPE({word: n for n, word in enumerate(_WORDS)}, _MERGES))
    inner.decoder = tokenizers.decoders.Fuse()
    special = {"pad_token": _WORDS[PAD], "bos_token": _WORDS[BOS], "eos_token": _WORDS[EOS]}
    template = "{% for message in messages %}{{ message.content }}{% endfor %}{{ 'Z' if add_generation_prompt }}"
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, padding_side="left", model_max_length=64, chat_template=template, **special
    )


def processed(kind, ids, image):
    """Returns what the model's processor would."""
    inputs = {"input_ids": ids}
    if count := int((ids == IMAGE).any(1).sum()):
        pixels = torch.randn(16, 24, generator=torch.Generator().manual_seed(image))
        if kind == "images":
            return inputs | {"pixel_values": pixels[:2].view(1, 3, 4, 4).repeat(count, 1, 1, 1)}
        inputs |= {"pixel_values": pixels.repeat(count, 1), "image_grid_thw": torch.tensor([[1, 4, 4]] * count)}
        inputs["mm_token_type_ids"] = (ids == IMAGE).int()
    return inputs
