"""The simulated models and hardware."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

ANSWER = 7
"""The only token that a model generates."""
PART_BYTES = 8192
"""The memory of a scaled block on one rank. It takes the link, the disk and the cores as long as a real one."""


@dataclass(frozen=True)
class Model:
    """Sizes and times are those of one rank."""

    name: str
    ranks: int
    layers: int
    kv_heads: int
    step_seconds: float
    token_seconds: float
    attention_heads: int
    block_tokens: int = 16
    kinds: tuple[str, ...] = ("full",)
    """The attention of the layers, in turn: full, window or latent."""

    HEAD_SIZE, FLOPS, MEMORY_RATE = 128, 600e12, 3e12

    @property
    def token_bytes(self) -> int:
        """Keys and values in bf16."""
        return 4 * self.layers * self.kv_heads * self.HEAD_SIZE

    @property
    def part_bytes(self) -> int:
        return self.token_bytes * self.block_tokens

    def description(self, max_tokens: int) -> dict[str, object]:
        """Returns the model's config.json."""
        width = self.ranks * self.attention_heads * self.HEAD_SIZE
        return {
            "architectures": ["LlamaForCausalLM"],
            "model_type": "llama",
            "dtype": "bfloat16",
            "num_hidden_layers": self.layers,
            "num_attention_heads": self.ranks * self.attention_heads,
            "num_key_value_heads": self.ranks * self.kv_heads,
            "hidden_size": width,
            "intermediate_size": width * 7 // 2,
            "vocab_size": 128_256,
            "max_position_embeddings": max_tokens,
        }

    def seconds(self, spans: Iterable[tuple[int, int]]) -> float:
        """Returns the duration of a step that computes these ranges of tokens."""
        total = self.step_seconds
        for start, end in spans:
            flop = 2 * (end**2 - start**2) * self.layers * self.attention_heads * self.HEAD_SIZE
            attention = max(flop / self.FLOPS, end * self.token_bytes / self.MEMORY_RATE)
            total += (end - start) * self.token_seconds + attention
        return total


LLAMA_8B = Model("8B", 1, layers=32, kv_heads=8, step_seconds=4.6e-3, token_seconds=30e-6, attention_heads=32)
LLAMA_70B = Model("70B", 4, layers=80, kv_heads=2, step_seconds=13.2e-3, token_seconds=81e-6, attention_heads=16)
MODELS = {model.name: model for model in (LLAMA_8B, LLAMA_70B)}
GPU_TOKENS, STEP_TOKENS = 432_000, 8192
"""The capacity of the KV cache, and the most tokens in a step."""


@dataclass(frozen=True)
class Capacity:
    """In tokens."""

    gpu: int = GPU_TOKENS
    dram: int = 1 << 20
    disk: int = 6 << 20

    def divided(self, by: int) -> Capacity:
        return Capacity(self.gpu // by, self.dram // by, self.disk // by)


@dataclass(frozen=True)
class Hardware:
    """Rates are bytes per second. Each GPU has its own link, and all share the disk and the store's cores."""

    to_gpu: float = 50e9
    from_gpu: float = 50e9
    disk_read: float = 14e9
    disk_write: float = 8e9
    cores_per_gpu: int = 8
    cpu_per_byte: tuple[float, ...] = (0, 0, 0, 0)
    """The store's CPU seconds for each byte on the four ways above."""
