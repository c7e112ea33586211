"""GGUF models with random weights, one for each kind of KV cache. A character is a token, and they answer with letters."""

import string
from typing import NamedTuple

import gguf
import numpy as np

HEAD = 32
TEMPLATE = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)
ARCHITECTURES = {"plain": "llama", "mrope": "qwen2vl", "window": "gemma3", "hybrid": "lfm2", "recurrent": "mamba"}


class Size(NamedTuple):
    width: int
    kv_heads: int
    layers: int


SMALL = Size(128, 2, 4)
SMALLEST = Size(32, 1, 2)


def vocabulary():
    """Returns the characters with which GPT-2 writes the 256 bytes, one merged token, and the special ones."""
    visible = [*range(33, 127), *range(161, 173), *range(174, 256)]
    hidden = [byte for byte in range(256) if byte not in visible]
    characters = [chr(byte if byte in visible else 256 + hidden.index(byte)) for byte in range(256)]
    return [*characters, "~~", "<|im_start|>", "<|im_end|>"]


def shapes_of_layer(kind, layer, size):
    width, kv_heads, _ = size
    attention = {
        "attn_q.weight": (width, width),
        "attn_k.weight": (kv_heads * HEAD, width),
        "attn_v.weight": (kv_heads * HEAD, width),
        "attn_output.weight": (width, width),
    }
    head_norms = {"attn_q_norm.weight": (HEAD,), "attn_k_norm.weight": (HEAD,)}
    feed_forward = {
        "ffn_norm.weight": (width,),
        "ffn_gate.weight": (width, width),
        "ffn_up.weight": (width, width),
        "ffn_down.weight": (width, width),
    }
    post_norms = {"post_attention_norm.weight": (width,), "post_ffw_norm.weight": (width,)}
    convolution = {
        "shortconv.conv.weight": (width, 3),
        "shortconv.in_proj.weight": (3 * width, width),
        "shortconv.out_proj.weight": (width, width),
    }
    state_space = {
        "ssm_in.weight": (4 * width, width),
        "ssm_conv1d.weight": (2 * width, 4),
        "ssm_conv1d.bias": (2 * width,),
        "ssm_x.weight": (8 + 2 * 16, 2 * width),
        "ssm_dt.weight": (2 * width, 8),
        "ssm_dt.bias": (2 * width,),
        "ssm_a": (2 * width, 16),
        "ssm_d": (2 * width,),
        "ssm_out.weight": (width, 2 * width),
    }
    match kind:
        case "window":
            return attention | head_norms | feed_forward | post_norms
        case "hybrid":
            return (attention | head_norms if layer % 2 else convolution) | feed_forward
        case "recurrent":
            return state_space
    return attention | feed_forward


def reserve_first_channel(name, values):
    """Keeps that channel positive through all layers, and uses it to rule out all tokens but the letters."""
    if name == "token_embd.weight":
        values[:, 0] = 0.25
    elif name == "output.weight":
        values[~values.any(axis=1), 0] = -10_000
    elif name.endswith(("attn_output.weight", "ffn_down.weight", "out_proj.weight", "ssm_out.weight")):
        values[0] = 0


def finish(writer):
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def write_model(path, kind="plain", seed=0, size=SMALL, for_any_request=False):
    """Without `for_any_request`, the model has no tokens for infilling, and only greedy answers consist of letters."""
    width, kv_heads, layers = size
    writer = gguf.GGUFWriter(path, ARCHITECTURES[kind])
    tokens = vocabulary()
    writer.add_context_length(4096)
    writer.add_embedding_length(width)
    writer.add_block_count(layers)
    writer.add_feed_forward_length(width)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_head_count(0 if kind == "recurrent" else width // HEAD)
    writer.add_head_count_kv({"hybrid": [0, kv_heads] * (layers // 2), "recurrent": 0}.get(kind, kv_heads))
    match kind:
        case "mrope":
            writer.add_rope_dimension_sections([4, 6, 6, 0])
        case "window":
            writer.add_sliding_window(48)
            writer.add_sliding_window_pattern(2)
        case "hybrid":
            writer.add_shortconv_l_cache(3)
        case "recurrent":
            writer.add_ssm_conv_kernel(4)
            writer.add_ssm_inner_size(2 * width)
            writer.add_ssm_state_size(16)
            writer.add_ssm_time_step_rank(8)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list(tokens)
    writer.add_token_types([gguf.TokenType.NORMAL] * (len(tokens) - 2) + [gguf.TokenType.CONTROL] * 2)
    writer.add_token_merges(["~ ~"])
    writer.add_bos_token_id(len(tokens) - 2)
    writer.add_eos_token_id(len(tokens) - 1)
    writer.add_add_bos_token(False)
    if for_any_request:
        for token, part in enumerate(("pre", "suf", "mid"), 1):
            writer.add_uint32(f"tokenizer.ggml.fim_{part}_token_id", token)
    writer.add_chat_template(TEMPLATE)

    last_norm = "token_embd_norm.weight" if kind == "hybrid" else "output_norm.weight"
    shapes = {"token_embd.weight": (len(tokens), width), "output.weight": (len(tokens), width), last_norm: (width,)}
    for layer in range(layers):
        own = {"attn_norm.weight": (width,)} | shapes_of_layer(kind, layer, size)
        shapes |= {f"blk.{layer}.{name}": shape for name, shape in own.items()}
    random = np.random.default_rng(seed)
    for name, shape in shapes.items():
        values = np.ones(shape) if "norm" in name else random.normal(0, 1.5 / shape[-1] ** 0.5, shape)
        if name == "output.weight":
            values[[token not in set(string.ascii_lowercase) for token in tokens]] = 0
        elif name.endswith("ssm_a"):
            # The state decays slowly, so an answer depends on the whole prompt.
            values = -np.abs(values) / 100
        if for_any_request:
            reserve_first_channel(name, values)
            # Flash attention sums in 16 bits, which loses the small weights of a sharp attention.
            values /= 2 if name.endswith("attn_q.weight") else 1
        writer.add_tensor(name, values.astype(np.float32))
    finish(writer)
    return path


def write_adapter(path, kind="plain", size=SMALL):
    """Writes a LoRA adapter that changes the KV cache."""
    name = {"hybrid": "ffn_up.weight", "recurrent": "ssm_in.weight"}.get(kind, "attn_k.weight")
    rows, width = shapes_of_layer(kind, 0, size)[name]
    writer = gguf.GGUFWriter(path, ARCHITECTURES[kind])
    random = np.random.default_rng(0)
    writer.add_type(gguf.GGUFType.ADAPTER)
    writer.add_string(gguf.Keys.Adapter.TYPE, "lora")
    writer.add_float32(gguf.Keys.Adapter.LORA_ALPHA, 4)
    writer.add_tensor(f"blk.0.{name}.lora_a", random.normal(0, 0.3, (4, width)).astype(np.float32))
    writer.add_tensor(f"blk.0.{name}.lora_b", random.normal(0, 0.3, (rows, 4)).astype(np.float32))
    finish(writer)
    return path


def write_control_vector(path, size):
    writer = gguf.GGUFWriter(path, "controlvector")
    writer.add_tensor("direction.1", np.linspace(0, 1, size.width, dtype=np.float32))
    finish(writer)
    return path


def write_projector(path, size):
    """Writes a vision encoder like that of Gemma 3, which turns an image into four tokens."""
    writer = gguf.GGUFWriter(path, "clip")
    random = np.random.default_rng(0)
    width = size.width
    writer.add_clip_has_vision_encoder(True)
    writer.add_clip_projector_type("gemma3")
    writer.add_vision_image_size(16)
    writer.add_vision_patch_size(2)
    writer.add_vision_embedding_length(width)
    writer.add_vision_feed_forward_length(width)
    writer.add_vision_projection_dim(width)
    writer.add_vision_block_count(0)
    writer.add_vision_head_count(1)
    writer.add_vision_attention_layernorm_eps(1e-5)
    writer.add_vision_image_mean([0.5] * 3)
    writer.add_vision_image_std([0.5] * 3)
    shapes = {
        "v.patch_embd.weight": (width, 3, 2, 2),
        "v.position_embd.weight": (64, width),
        "mm.soft_emb_norm.weight": (width,),
        "mm.input_projection.weight": (width, width),
    }
    for name, shape in shapes.items():
        writer.add_tensor(name, random.normal(0, 0.3, shape).astype(np.float32))
    finish(writer)
    return path
