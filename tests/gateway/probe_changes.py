"""Flags of llama-server that only affect late positions, and flags that only affect rounding."""

from unittest import mock

import tiny_models

YARN = "--rope-scaling yarn --rope-scale 4 --yarn-orig-ctx"
WINDOW = "--override-kv gemma3.attention.sliding_window=int:"
TEMPERATURE = (
    "--override-kv mistral3.attention.temperature_scale=float:0.1,mistral3.rope.scaling.original_context_length=int:"
)
ROUNDING = ["--threads 2", "--ubatch-size 32", "--ubatch-size 4", "--parallel 2"]
FLAGS = "--parallel 1 --ctx-size 4096 --no-warmup --poll 0"


def write_model(folder, kind):
    """The kind `temperature` is a plain model whose queries grow beyond its original context."""
    with mock.patch.dict(tiny_models.ARCHITECTURES, temperature="mistral3"):
        return tiny_models.write_model(folder / f"{kind}.gguf", kind)
