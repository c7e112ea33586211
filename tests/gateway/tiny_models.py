"""GGUF models with random weights, one for each kind of KV cache. A character is a token, and they answer with letters."""

import string

import gguf
import numpy as np

WIDTH, HEADS, KV_HEADS, LAYERS, HIDDEN = 128, 4, 2, 4, 128
HEAD = WIDTH // HEADS
TEMPLATE = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)
ARCHITECTURES = {"plain": "llama", "mrope": "qwen2vl", "window": "gemma3", "hybrid": "lfm2", "recurrent": "mamba"}
ATTENTION = {
    "attn_q.weight": (WIDTH, WIDTH),
    "attn_k.weight": (KV_HEADS * HEAD, WIDTH),
    "attn_v.weight": (KV_HEADS * HEAD, WIDTH),
    "attn_output.weight": (WIDTH, WIDTH),
}
HEAD_NORMS = {"attn_q_norm.weight": (HEAD,), "attn_k_norm.weight": (HEAD,)}
FEED_FORWARD = {
    "ffn_norm.weight": (WIDTH,),
    "ffn_gate.weight": (HIDDEN, WIDTH),
    "ffn_up.weight": (HIDDEN, WIDTH),
    "ffn_down.weight": (WIDTH, HIDDEN),
}
POST_NORMS = {"post_attention_norm.weight": (WIDTH,), "post_ffw_norm.weight": (WIDTH,)}
CONVOLUTION = {
    "shortconv.conv.weight": (WIDTH, 3),
    "shortconv.in_proj.weight": (3 * WIDTH, WIDTH),
    "shortconv.out_proj.weight": (WIDTH, WIDTH),
}
STATE_SPACE = {
    "ssm_in.weight": (4 * WIDTH, WIDTH),
    "ssm_conv1d.weight": (2 * WIDTH, 4),
    "ssm_conv1d.bias": (2 * WIDTH,),
    "ssm_x.weight": (8 + 2 * 16, 2 * WIDTH),
    "ssm_dt.weight": (2 * WIDTH, 8),
    "ssm_dt.bias": (2 * WIDTH,),
    "ssm_a": (2 * WIDTH, 16),
    "ssm_d": (2 * WIDTH,),
    "ssm_out.weight": (WIDTH, 2 * WIDTH),
}


def vocabulary():
    """Returns the characters with which GPT-2 writes the 256 bytes, one merged token, and the special ones."""
    visible = [*range(33, 127), *range(161, 173), *range(174, 256)]
    hidden = [byte for byte in range(256) if byte not in visible]
    characters = [chr(byte if byte in visible else 256 + hidden.index(byte)) for byte in range(256)]
    return [*characters, "~~", "<|im_start|>", "<|im_end|>"]


def shapes_of_layer(kind, layer):
    match kind:
        case "window":
            return ATTENTION | HEAD_NORMS | FEED_FORWARD | POST_NORMS
        case "hybrid":
            return (ATTENTION | HEAD_NORMS if layer % 2 else CONVOLUTION) | FEED_FORWARD
        case "recurrent":
            return STATE_SPACE
    return ATTENTION | FEED_FORWARD


def finish(writer):
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def write_model(path, kind="plain", seed=0):
    writer, tokens = gguf.GGUFWriter(path, ARCHITECTURES[kind]), vocabulary()
    writer.add_context_length(4096)
    writer.add_embedding_length(WIDTH)
    writer.add_block_count(LAYERS)
    writer.add_feed_forward_length(HIDDEN)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_head_count(0 if kind == "recurrent" else HEADS)
    writer.add_head_count_kv({"hybrid": [0, KV_HEADS] * (LAYERS // 2), "recurrent": 0}.get(kind, KV_HEADS))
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
            writer.add_ssm_inner_size(2 * WIDTH)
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
    writer.add_chat_template(TEMPLATE)

    last_norm = "token_embd_norm.weight" if kind == "hybrid" else "output_norm.weight"
    shapes = {"token_embd.weight": (len(tokens), WIDTH), "output.weight": (len(tokens), WIDTH), last_norm: (WIDTH,)}
    for layer in range(LAYERS):
        own = {"attn_norm.weight": (WIDTH,)} | shapes_of_layer(kind, layer)
        shapes |= {f"blk.{layer}.{name}": shape for name, shape in own.items()}
    random = np.random.default_rng(seed)
    for name, shape in shapes.items():
        values = np.ones(shape) if "norm" in name else random.normal(0, 1.5 / shape[-1] ** 0.5, shape)
        if name == "output.weight":
            values[[token not in set(string.ascii_lowercase) for token in tokens]] = 0
        elif name.endswith("ssm_a"):
            # The state decays slowly, so an answer depends on the whole prompt.
            values = -np.abs(values) / 100
        writer.add_tensor(name, values.astype(np.float32))
    finish(writer)
    return path


def write_adapter(path):
    """Writes a LoRA adapter for the plain model."""
    writer, random = gguf.GGUFWriter(path, "llama"), np.random.default_rng(0)
    writer.add_type(gguf.GGUFType.ADAPTER)
    writer.add_string(gguf.Keys.Adapter.TYPE, "lora")
    writer.add_float32(gguf.Keys.Adapter.LORA_ALPHA, 4)
    writer.add_tensor("blk.0.attn_k.weight.lora_a", random.normal(0, 0.3, (4, WIDTH)).astype(np.float32))
    writer.add_tensor("blk.0.attn_k.weight.lora_b", random.normal(0, 0.3, (KV_HEADS * HEAD, 4)).astype(np.float32))
    finish(writer)
    return path
