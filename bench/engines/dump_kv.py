"""Writes the queries, keys and values of a real model to a file, for `kvkeep-bench codec --data FILE`.

    python dump_kv.py HuggingFaceTB/SmolLM2-135M-Instruct smollm2.kv

It needs torch and transformers, and downloads the model. The model reads the beginnings of some pages of docs/. The first line of
the file has the shape as JSON. Queries, keys and values of each layer follow, as bf16 values with one row for each token.
"""

import json
import sys
from pathlib import Path

import torch
from transformers import AttentionInterface, AutoModel, AutoTokenizer
from transformers.integrations.sdpa_attention import sdpa_attention_forward

TOKENS = 512
PAGES = ["concepts/README.md", "operation/operations.md", "getting-started/planning.md"]


def main(model_name: str, path: str) -> None:
    layers, shape = [], {"tokens": TOKENS}

    def record(module, query, key, value, *args, **kwargs):
        # The tensors have the dimensions batch, head, token, channel. Keys have their position embedding, as in a KV cache.
        rows = [tensor[0].transpose(0, 1).flatten(1).to(torch.bfloat16) for tensor in (query, key, value)]
        shape.update(head_values=key.shape[3], query_row_values=rows[0].shape[1], row_values=rows[1].shape[1])
        shape.update(causal=bool(getattr(module, "is_causal", False)))
        layers.extend(row.contiguous().view(torch.int16).numpy().tobytes() for row in rows)
        return sdpa_attention_forward(module, query, key, value, *args, **kwargs)

    AttentionInterface.register("record", record)
    tokenizer = AutoTokenizer.from_pretrained(model_name)
    model = AutoModel.from_pretrained(model_name, attn_implementation="record", dtype=torch.float32)
    for page in PAGES:
        text = (Path(__file__).parents[2] / "docs" / page).read_text()
        with torch.no_grad():
            model(tokenizer(text, return_tensors="pt", truncation=True, max_length=TOKENS).input_ids)
    Path(path).write_bytes(json.dumps(shape).encode() + b"\n" + b"".join(layers))
    print(f"{path}: {len(layers) // 3} layers, {shape}")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
