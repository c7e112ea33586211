"""Downloads a model of the SmolLM2 family from Hugging Face, and writes it as a GGUF file in Q8_0:

    python convert.py MODEL OUTPUT

llama.cpp's own converter needs torch and transformers, which are many times larger than this model.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import numpy.typing as npt
from huggingface_hub import constants, hf_hub_download

Tensor = npt.NDArray[np.float32]
MAX_TIMEOUT_SECONDS = 24 * 3600


def limit_timeouts() -> None:
    """A slow mirror's users set these to years, but httpcore2 passes them to epoll, which refuses more than 24 days."""
    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, MAX_TIMEOUT_SECONDS)
    constants.HF_HUB_DOWNLOAD_TIMEOUT = min(constants.HF_HUB_DOWNLOAD_TIMEOUT, MAX_TIMEOUT_SECONDS)


def read_json(model: str, name: str) -> Any:
    return json.loads(Path(hf_hub_download(model, name)).read_text())


def read_tensors(model: str) -> Iterator[tuple[str, Tensor]]:
    """Reads the safetensors file itself, because numpy has no bfloat16."""
    with open(hf_hub_download(model, "model.safetensors"), "rb") as file:
        header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        header.pop("__metadata__", None)
        data = file.tell()
        for name, entry in sorted(header.items()):
            if entry["dtype"] != "BF16":
                raise SystemExit(f"tensor {name} has the type {entry['dtype']}, and only BF16 can be converted")
            begin, end = entry["data_offsets"]
            file.seek(data + begin)
            halves = np.frombuffer(file.read(end - begin), "<u2")
            yield name, np.left_shift(halves, 16, dtype=np.uint32).view(np.float32).reshape(entry["shape"])


def interleave(projection: Tensor, heads: int) -> Tensor:
    """transformers rotates the two halves of a head against each other, and llama.cpp rotates adjacent rows."""
    halves = projection.reshape(heads, 2, -1, projection.shape[-1])
    return np.stack([halves[:, 0], halves[:, 1]], axis=2).reshape(projection.shape)


def write_settings(writer: gguf.GGUFWriter, config: dict[str, Any]) -> None:
    writer.add_file_type(gguf.LlamaFileType.MOSTLY_Q8_0)
    writer.add_vocab_size(config["vocab_size"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_rope_freq_base(config["rope_theta"])
    writer.add_bos_token_id(config["bos_token_id"])
    writer.add_eos_token_id(config["eos_token_id"])


def write_tokenizer(writer: gguf.GGUFWriter, model: str) -> None:
    tokenizer = read_json(model, "tokenizer.json")
    tokens = {number: (text, gguf.TokenType.NORMAL) for text, number in tokenizer["model"]["vocab"].items()}
    tokens |= {added["id"]: (added["content"], gguf.TokenType.CONTROL) for added in tokenizer["added_tokens"]}
    texts, types = zip(*(tokens[number] for number in range(len(tokens))), strict=True)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(texts)
    writer.add_token_types(types)
    writer.add_token_merges(
        [" ".join(pair) if isinstance(pair, list) else pair for pair in tokenizer["model"]["merges"]]
    )
    writer.add_add_bos_token(False)
    writer.add_chat_template(read_json(model, "tokenizer_config.json")["chat_template"])


def convert(model: str, output: str) -> None:
    config = read_json(model, "config.json")
    writer = gguf.GGUFWriter(output, "llama")
    writer.add_name(model.rpartition("/")[2])
    write_settings(writer, config)
    write_tokenizer(writer, model)
    names = gguf.TensorNameMap(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    rotated = {"q_proj": config["num_attention_heads"], "k_proj": config["num_key_value_heads"]}
    for name, tensor in read_tensors(model):
        if heads := rotated.get(name.split(".")[-2]):
            tensor = interleave(tensor, heads)
        kind = gguf.GGMLQuantizationType.Q8_0 if tensor.ndim == 2 else gguf.GGMLQuantizationType.F32
        if not (gguf_name := names.get_name(name, [".weight"])):
            raise SystemExit(f"kvkeep: {model} has the tensor {name}, which a Llama model in GGUF cannot hold")
        writer.add_tensor(gguf_name, gguf.quantize(tensor, kind), raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


if __name__ == "__main__":
    limit_timeouts()
    convert(*sys.argv[1:])
