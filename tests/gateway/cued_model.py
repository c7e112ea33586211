"""A GGUF model that reasons and calls tools on cue, so that a real engine renders, parses and caches an agent's turns.

Each token depends only on the one before it. The end of a prompt with a cue is one token, and so are a thought, a call and the answer.
"""

import itertools
import json
import string
from pathlib import Path

import gguf
import numpy as np
from references import template
from tiny_models import HEAD, Size, finish, shapes_of_layer, vocabulary

ANSWER = "It is done!"
THOUGHT = "This needs no tool."
CONTEXT = 65536


def engine_flags() -> list[object]:
    """This variant of Qwen3's template keeps all reasoning, so every loss of it costs hits."""
    return ["--parallel", 1, "--ctx-size", CONTEXT, "--chat-template-file", template("qwen3_training")]


def write_cued_model(path: Path, calls: dict[str, tuple[str, dict]]) -> Path:
    """The model answers a message that ends with a key of `calls` by that call, and any other by ANSWER."""
    chains = [["\n", f"<think>\n{THOUGHT}\n</think>\n\n", ANSWER]]
    for cue, (name, arguments) in calls.items():
        call = f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"
        chains.append([f"{cue}<|im_end|>\n<|im_start|>assistant\n", f"<think>\nI will {cue}.\n</think>\n\n", call])
    states = list(itertools.chain(*chains))
    # Tokens of up to three letters shorten the prompts of coding agents.
    characters = vocabulary()[:256]
    letters = string.ascii_lowercase
    pairs = list(itertools.product(characters[ord(" ")] + letters, letters))
    merges = [(first + second, third) for first, second in pairs for third in letters] + pairs
    kinds = dict.fromkeys([*characters, *map("".join, merges)], gguf.TokenType.NORMAL)
    # An empty thought is one token too, so that a client which drops reasoning gets no longer prompts and hits.
    kinds |= dict.fromkeys([*states[1:], "<think>\n\n</think>\n\n"], gguf.TokenType.USER_DEFINED)
    kinds |= dict.fromkeys(["<|im_start|>", "<|im_end|>"], gguf.TokenType.CONTROL)
    tokens = list(kinds)
    random = np.random.default_rng(0)

    # Each state has a channel, and all ordinary tokens share the first.
    channels = [states.index(token) if token in states else 0 for token in tokens]
    embedding = np.eye(HEAD)[channels] + random.normal(0, 0.02, (len(tokens), HEAD))
    output = np.zeros_like(embedding)
    for chain in chains:
        for token, following in itertools.pairwise([*chain, "<|im_end|>"]):
            output[tokens.index(following), states.index(token)] = 20
    tensors = {"token_embd.weight": embedding, "output.weight": output, "output_norm.weight": np.ones(HEAD)}
    for name, shape in ({"attn_norm.weight": (HEAD,)} | shapes_of_layer("plain", 0, Size(HEAD, 1, 1))).items():
        tensors[f"blk.0.{name}"] = np.ones(shape) if "norm" in name else random.normal(0, 0.02, shape)

    writer = gguf.GGUFWriter(path, "llama")
    writer.add_context_length(CONTEXT)
    writer.add_embedding_length(HEAD)
    writer.add_block_count(1)
    writer.add_feed_forward_length(HEAD)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_head_count(1)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list(tokens)
    writer.add_token_types(list(kinds.values()))
    writer.add_token_merges(list(map(" ".join, merges)))
    writer.add_eos_token_id(len(tokens) - 1)
    writer.add_add_bos_token(False)
    for name, values in tensors.items():
        writer.add_tensor(name, values.astype(np.float32))
    finish(writer)
    return path
