"""Repeats measurements that vLLM's developers have published for a real H100."""

from __future__ import annotations

import statistics
from random import Random

from .machine import Way
from .rig import Rig
from .specs import Capacity
from .workloads import text

FIRST_TOKEN_MS = {10_000: (265, 40), 50_000: (2290, 160), 100_000: (6850, 310)}
"""Computed and loaded, by the prompt's length: figure 1 of https://vllm.ai/blog/2026-01-08-kv-offloading-connector,
read to about 10 ms. No cost of the simulation comes from this figure."""
BATCH_MS = {(8192, 8): 10.3, (512, 128): 1.49}
"""By the number of copies and their KiB: https://github.com/vllm-project/vllm/pull/48434."""
_TRIES = 3


def repeat(charges_cpu: bool) -> list[tuple[str, float, float]]:
    """Returns each measurement with its published and its simulated milliseconds.

    As in the post, Llama 8B runs with vLLM's offloading, in blocks of 16 tokens that contain all layers.
    """
    from . import peers

    rig = Rig(measures=charges_cpu)
    engine = peers.with_offloading(rig, Capacity(gpu=110_000, dram=170_000, disk=0), {})

    def first_token(prompt: list[int]) -> float:
        engine.forget()
        return engine.answer(prompt)[0].first_token * 1e3

    rows: list[tuple[str, float, float]] = []
    for tokens, (computed, loaded) in FIRST_TOKEN_MS.items():
        prompt = text(Random(tokens), tokens + 1)
        rows.append((f"first token after {tokens:,} computed tokens", computed, first_token(prompt)))
        found = statistics.median(first_token(prompt) for _ in range(_TRIES))
        rows.append((f"first token after {tokens:,} tokens from vLLM's offloading", loaded, found))
    for (count, kib), published in BATCH_MS.items():
        seconds = rig.machine.copy(Way.LOAD, round(count * kib * 1024 / rig.machine.scale), count)
        rows.append((f"a batch of {count:,} copies of {kib} KiB", published, seconds * 1e3))
    return rows
