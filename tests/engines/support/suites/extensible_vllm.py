"""An engine without a model whose KV cache is laid out as on an NVIDIA GPU: vLLM chooses the layout for its real
backends, and builds the views of its extensible KV cache."""

import copy
import itertools
import mmap
from random import Random
from types import SimpleNamespace

import numpy as np
import torch
from modelless_vllm import GENERATED, ModellessEngine, Worker
from vllm.v1.attention.backends.flash_attn import FlashAttentionBackend
from vllm.v1.attention.backends.utils import get_supported_kv_cache_layouts
from vllm.v1.worker import extensible_kv_cache

_MAP_NORESERVE = 0x4000
_FINITE = 0x3F3F_3F3F_3F3F_3F3F


class HostTensor:
    """Replaces vLLM's ExtensibleTensor. Only the pages that are written take memory."""

    granularity = 2 << 20
    physical_bytes = 0

    def __init__(self, size, segment_capacities, **_):
        self.memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE | _MAP_NORESERVE)
        self.memory.madvise(mmap.MADV_NOHUGEPAGE)
        self._starts = [0, *itertools.accumulate(segment_capacities)]

    def resize_segments_(self, sizes, zero_new):
        self._sizes = sizes

    def segment_view(self, index):
        return torch.frombuffer(self.memory, dtype=torch.uint8, offset=self._starts[index], count=self._sizes[index])


extensible_kv_cache.ExtensibleTensor = HostTensor


class ExtensibleWorker(Worker):
    def __init__(self, engine, vllm_config, rank):
        super().__init__(engine, vllm_config, rank)
        # As in separate processes, a worker knows only what the engine's core has told it.
        self.vllm_config.instance_id = str(int(vllm_config.instance_id) + rank + 1)
        for layer in engine.stages[self.stage]:
            module = SimpleNamespace(get_attn_backend=lambda: engine.backend)
            self.vllm_config.compilation_config.static_forward_context[layer] = module

    def get_supported_kv_cache_layouts(self):
        return [layout.name for layout in get_supported_kv_cache_layouts([self.engine.backend])]

    def _allocate(self, kernel_sizes):
        plan = self.config
        layout = self.vllm_config.cache_config.get_resolved_kv_cache_layout()
        padded = extensible_kv_cache.pad_kv_cache_segments(copy.copy(plan), layout, HostTensor.granularity)
        self.cache = extensible_kv_cache.ExtensibleKVCache(padded, torch.device("cpu"), layout)
        self.cache.commit(plan.num_blocks)
        plan.kv_cache_tensors = self.cache.committed_kv_cache_tensors(padded, layout, plan.num_blocks)
        return self.cache.committed_views(padded, layout, kernel_sizes)


class ExtensibleEngine(ModellessEngine):
    worker_class = ExtensibleWorker

    def __init__(self, *args, backend=FlashAttentionBackend, **settings):
        self.backend = backend
        super().__init__(*args, **settings)
        self.layout = self.core.vllm_config.cache_config.kv_cache_layout

    def forget(self):
        """Empties vLLM's own cache, and zeroes its memory."""
        assert self.core.reset_prefix_cache()
        for worker in self.core.model_executor.workers:
            worker.cache.buffer.memory.madvise(mmap.MADV_DONTNEED)

    def age_pool(self, requests):
        """Allocates and frees blocks for 64 requests at a time, with prompts of about 4,000 tokens and answers of 256."""
        pool = self.core.scheduler.kv_cache_manager.block_pool
        random = Random(0)
        running = []
        while requests or running:
            while requests and len(running) < 64:
                blocks = pool.get_new_blocks(random.randint(125, 375))
                running.append((blocks, len(blocks) + random.randint(8, 24)))
                requests -= 1
            for blocks, length in running:
                blocks.extend(pool.get_new_blocks(1))
                if len(blocks) == length:
                    # `free_blocks` does this for cached blocks, and would put these, which have no hash, first.
                    for block in blocks:
                        block.ref_cnt = 0
                    pool.free_block_queue.append_n(blocks[::-1])
            running = [(blocks, length) for blocks, length in running if len(blocks) < length]


class FullSizeWorker(ExtensibleWorker):
    """Writes and compares all blocks of a layer at once, which is fast enough for gigabytes. Only for full attention."""

    def _compute(self, name, count):
        scheduler = self.engine.core.scheduler
        request = scheduler.requests[name]
        (table,) = scheduler.kv_cache_manager.get_block_ids(name)
        self.engine.last_table = table
        size = self.config.kv_cache_groups[0].block_size
        end = request.num_computed_tokens
        start = end - count
        if self.engine.cached.setdefault(name, start) == start:
            for memory, expected in self._pages(range(start // size)):
                assert np.array_equal(memory[table[: start // size]], expected)
                self.engine.compared_bytes += expected.nbytes
        for memory, content in self._pages(range(start // size, end // size)):
            memory[table[start // size : end // size]] = content
        return [GENERATED] if end >= request.num_prompt_tokens else []

    def _pages(self, indices):
        """Yields the memory of each layer, and its contents for these blocks of a prompt."""
        for layer, tensor in enumerate(self.caches.values()):
            memory = tensor.view(torch.int64).numpy()
            numbers = np.random.default_rng([layer, self.vllm_config.parallel_config.rank])
            page = numbers.integers(1 << 62, size=memory.shape[1:]) & _FINITE
            of_blocks = numbers.integers(1 << 62, size=(indices.stop, 1, 1, 1)) & _FINITE
            yield memory, page ^ of_blocks[indices.start :]


class FullSizeEngine(ExtensibleEngine):
    worker_class = FullSizeWorker
