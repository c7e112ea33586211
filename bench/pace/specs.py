"""The simulated models and hardware."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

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
    is_fp8: bool = False
    """The KV cache has one byte for each value, instead of the two of bf16."""
    stride: int = 1
    """A generated token stands for this many, so that long answers need fewer steps."""

    HEAD_SIZE = 128
    FLOPS = 600e12
    MEMORY_RATE = 3e12

    @property
    def value_bytes(self) -> int:
        return 1 if self.is_fp8 else 2

    @property
    def token_bytes(self) -> int:
        return 2 * self.value_bytes * self.layers * self.kv_heads * self.HEAD_SIZE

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
        total = 0.0
        steps = 1
        for start, end in spans:
            flop = 2 * (end**2 - start**2) * self.layers * self.attention_heads * self.HEAD_SIZE
            attention = max(flop / self.FLOPS, end * self.token_bytes / self.MEMORY_RATE)
            repeats = self.stride if end - start == 1 else 1
            steps = max(steps, repeats)
            total += repeats * ((end - start) * self.token_seconds + attention)
        return total + steps * self.step_seconds


LLAMA_8B = Model("8B", 1, layers=32, kv_heads=8, step_seconds=4.6e-3, token_seconds=22e-6, attention_heads=32)
"""It prefills 44,000 tokens a second, as in figure 2 of https://vllm.ai/blog/2026-01-08-kv-offloading-connector."""
LLAMA_70B = Model("70B", 4, layers=80, kv_heads=2, step_seconds=13.2e-3, token_seconds=60e-6, attention_heads=16)
"""An estimate: a rank computes 2.45 times as much as 8B, and communication adds a tenth."""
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

    def of(self, model: Model) -> Capacity:
        """The same memory holds twice as many tokens in fp8."""
        return Capacity(*(2 * tokens // model.value_bytes for tokens in (self.gpu, self.dram, self.disk)))


class DriverCosts(NamedTuple):
    """In seconds. docs/benchmarks.md links the sources, and native/host.h has the same fields."""

    call: float = 3.5e-6
    """A call that submits copies or a kernel: torchcomms #2195."""
    copy: float = 0.5e-6
    """Each copy across the bus: vLLM #48434."""
    small_bytes: float = 28 << 10
    small_load_byte: float = 1 / 6.3e9
    """Each byte in a copy to the GPU that is smaller than `small_bytes`: vLLM #42212."""
    copy_within: float = 2.5e-6
    """Each copy within a GPU. torchcomms #2195 has measured it between two."""
    byte_within: float = 1 / 1.7e12
    """NCCL #2177."""
    locked_byte: float = 0.1e-9
    """Page-locking: vLLM #51080."""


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
