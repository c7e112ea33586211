"""vLLM's default allocation on CUDA, the extensible KV cache, in host memory."""

from __future__ import annotations

import copy
import ctypes
import itertools
import mmap
from typing import Any

import torch
from vllm.v1.worker import extensible_kv_cache as extensible

from .machine import Machine


class HostTensor:
    """Replaces vLLM's ExtensibleTensor, which maps memory of a GPU."""

    granularity = 2 << 20
    physical_bytes = 0

    def __init__(self, size: int, segment_capacities: list[int], **_: object) -> None:
        self._memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
        self._starts = [0, *itertools.accumulate(segment_capacities)]
        self.segments: list[Any] = []

    def resize_segments_(self, sizes: list[int], zero_new: bool) -> None:
        self.segments = [
            torch.frombuffer(self._memory, dtype=torch.uint8, offset=start, count=size)
            for start, size in zip(self._starts, sizes, strict=False)
        ]

    def segment_view(self, index: int) -> Any:
        return self.segments[index]


def allocate(machine: Machine, plan: Any, layout: Any, layers_per_page: float) -> tuple[Any, dict[str, Any]]:
    """Returns the plan as connectors see it, and the tensors by layer.

    `layers_per_page`: the layers of the real model for which a scaled one stands.
    """
    extensible.ExtensibleTensor = HostTensor
    padded = extensible.pad_kv_cache_segments(plan, layout, HostTensor.granularity)
    cache = extensible.ExtensibleKVCache(padded, torch.device("cpu"), layout)
    cache.commit(plan.num_blocks)
    for segment in cache.buffer.segments:
        ctypes.memset(segment.data_ptr(), 0x3F, segment.nbytes)
        machine.adopt(segment.data_ptr(), segment.nbytes, 1 if layout.is_block_outermost else layers_per_page)
    committed = copy.copy(plan)
    committed.kv_cache_tensors = cache.committed_kv_cache_tensors(padded, layout, plan.num_blocks)
    return committed, cache.committed_views(padded, layout, [group.block_size for group in plan.kv_cache_groups])
