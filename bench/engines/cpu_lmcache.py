"""LMCache's in-process connector cannot copy a KV cache on a CPU ("No supported cpu connector found"). This module does, so that LMCache can be compared on a
machine without a GPU. Everything else is LMCache's own code."""

from __future__ import annotations

import lmcache.v1.gpu_connector
import torch
from lmcache.v1.gpu_connector.gpu_connectors import GPUConnectorInterface
from vllm.distributed.kv_transfer.kv_connector.v1.lmcache_connector import LMCacheConnectorV1

__all__ = ["LMCacheConnectorV1"]


class CopyingConnector(GPUConnectorInterface):
    """Copies whole blocks in the calling thread. A chunk consists of blocks in vLLM's own order."""

    def __init__(self, metadata):
        self._shape = metadata.kv_shape  # layers, 2, tokens of a chunk, heads, width
        self._caches: list[torch.Tensor] = []

    def initialize_kvcaches_ptr(self, **kwargs) -> None:
        self._caches = kwargs.get("kvcaches", self._caches)

    def to_gpu(self, memory_obj, start, end, **kwargs) -> None:
        # Other requests can use blocks that vLLM has already, so they are not written.
        known = max(0, kwargs.get("vllm_cached_tokens", 0) - start)
        for cache, kept, blocks in self._buffers(memory_obj, start, end, kwargs):
            skip = known // cache.shape[2]
            cache[blocks[skip:]] = kept[skip:]

    def from_gpu(self, memory_obj, start, end, **kwargs) -> None:
        for cache, kept, blocks in self._buffers(memory_obj, start, end, kwargs):
            torch.index_select(cache, 0, blocks, out=kept)

    def _buffers(self, memory_obj, start: int, end: int, kwargs):
        """Yields, for each layer, the engine's blocks, their memory in the chunk, and their ids."""
        self.initialize_kvcaches_ptr(**kwargs)
        heads, tokens, width = self._caches[0].shape[1:]
        blocks = kwargs["slot_mapping"][start:end:tokens] // tokens
        chunk = memory_obj.tensor.view(len(self._caches), len(blocks), heads, tokens, width)
        return ((cache, kept, blocks) for cache, kept in zip(self._caches, chunk, strict=True))

    def batched_to_gpu(self, memory_objs, starts, ends, **kwargs) -> None:
        for memory_obj, start, end in zip(memory_objs, starts, ends, strict=True):
            self.to_gpu(memory_obj, start, end, **kwargs)

    def batched_from_gpu(self, memory_objs, starts, ends, **kwargs) -> None:
        for memory_obj, start, end in zip(memory_objs, starts, ends, strict=True):
            self.from_gpu(memory_obj, start, end, **kwargs)

    def get_shape(self, num_tokens: int) -> torch.Size:
        layers, kv, _, heads, width = self._shape
        return torch.Size([kv, layers, num_tokens, heads * width])


# vLLM processes create no other connector.
lmcache.v1.gpu_connector.CreateGPUConnector = lambda config, metadata, engine, **hints: CopyingConnector(metadata)
