"""The bytes of the KV cache: each block holds a function of its layer, its rank and all tokens up to its end."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from .specs import ANSWER

_FINITE = np.uint64(0x3FBF_3FBF_3FBF_3FBF)
"""Keeps each bf16 and fp8 below 2, because the connector's probe computes with the values."""


def _mixed(numbers: Any) -> Any:
    numbers = numbers * np.uint64(0x9E37_79B9_7F4A_7C15)
    return (numbers ^ (numbers >> np.uint64(29))) * np.uint64(0xD134_2543_DE82_EF95)


@dataclass(frozen=True)
class Blocks:
    """Blocks of one request and group, with the digests of their prefixes."""

    request: str
    group: Any
    ids: Any
    digests: Any


class Contents:
    def __init__(self, scheduler: Any, caches: list[dict[str, Any]]) -> None:
        """`caches`: the tensors of each rank, by layer."""
        self._scheduler = scheduler
        self._ranks = [{layer: each.view(torch.int16).numpy() for layer, each in rank.items()} for rank in caches]
        self._digests: dict[str, Any] = {}
        self._expected: dict[str, tuple[int, int]] = {}
        self._distinct: set[int] = set()
        self.distinct_bytes = 0
        """The real size of all different blocks that were computed."""
        self.wrong: list[str] = []
        """Not raised, because the connector would catch an exception while it waits."""

    def plan(self, spans: dict[str, tuple[int, int]]) -> tuple[list[Blocks], list[Blocks]]:
        """Returns the blocks that a step checks, and those that it writes. A prefix is checked when its request
        begins or resumes, and again in its last step."""
        reads = []
        writes = []
        groups = self._scheduler.kv_cache_config.kv_cache_groups
        for name, (start, end) in spans.items():
            request = self._scheduler.requests[name]
            digests = self._digests_of(request)
            checks = self._expected.get(name) != (start, request.num_preemptions) or end == len(digests) - 1
            self._expected[name] = (end, request.num_preemptions)
            for group, table in zip(groups, self._scheduler.kv_cache_manager.get_block_ids(name), strict=True):
                size = group.block_size
                ids = np.array(table)
                ends = digests[size - 1 :: size]
                read = slice(max(0, start - (group.sliding_window_reach or start)) // size, start // size)
                if checks:
                    reads.append(Blocks(name, group, ids[read], ends[read]))
                # An unfinished block has no digest.
                writes.append(Blocks(name, group, ids[read.stop : -(-end // size)], ends[read.stop : end // size]))
        return reads, writes

    def begin_step(self, reads: list[Blocks], writes: list[Blocks]) -> None:
        # A request can share blocks that another one computes in the same step.
        written = np.concatenate([blocks.ids for blocks in writes])
        for blocks in reads:
            is_older = ~np.isin(blocks.ids, written)
            for memory, seeds in self._pages(blocks):
                differs = (memory[blocks.ids] != _values(memory, seeds)).any(axis=(1, 2, 3)) & is_older
                if differs.any():
                    self.wrong.append(f"{blocks.request}: {differs.sum()} blocks, from number {differs.argmax()} on")
        for blocks in writes:
            for memory, _ in self._pages(blocks):
                memory[blocks.ids] = 0

    def end_step(self, writes: list[Blocks]) -> None:
        for blocks in writes:
            for memory, seeds in self._pages(blocks) if len(blocks.digests) else ():
                memory[blocks.ids[: len(seeds)]] = _values(memory, seeds)
                new = set(seeds.tolist()) - self._distinct
                self._distinct |= new
                self.distinct_bytes += len(new) * memory[0].nbytes

    def _digests_of(self, request: Any) -> Any:
        """Returns a digest of the prefix that ends with each token, independent of vLLM's hashes."""
        if request.request_id not in self._digests:
            tokens = np.concatenate([request.prompt_token_ids, [ANSWER] * request.max_tokens]).astype(np.uint64)
            positions = np.arange(len(tokens), dtype=np.uint64) << np.uint64(20)
            self._digests[request.request_id] = np.cumsum(_mixed(tokens + positions))
        return self._digests[request.request_id]

    def _pages(self, blocks: Blocks) -> Iterator[tuple[Any, Any]]:
        for layer, spec in blocks.group.kv_cache_specs.items():
            for rank, layers in enumerate(self._ranks):
                owner = 0 if spec.max_tp_shards == 1 else rank
                yield layers[layer], blocks.digests + np.uint64(zlib.crc32(f"{layer} {owner}".encode()))


def _values(memory: Any, seeds: Any) -> Any:
    words = _mixed(seeds[:, None] + np.arange(memory[0].nbytes // 8, dtype=np.uint64)) & _FINITE
    return words.view(np.int16).reshape(len(seeds), *memory.shape[1:])
