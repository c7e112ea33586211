"""The storage interfaces of LMCache, vLLM and SGLang, called as these programs call them. bench_interfaces.py measures them.

A subclass of `Interface` owns the engine's memory: one half is stored, and the other receives the loads.
"""

from __future__ import annotations

import hashlib
import mmap
import os
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from itertools import compress, takewhile
from types import SimpleNamespace

import chunks
import numpy
import pools
import torch
from harness import wait_until
from kvkeep.connectors.vllm_tier import KVKeepTier
from lmcache.cli.commands.bench.l2_adapter_bench import data as l2_data
from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey
from lmcache.v1.distributed.l2_adapters import create_l2_adapter
from lmcache.v1.distributed.l2_adapters.config import get_l2_adapter_config_class
from sglang.srt.managers.cache_controller import HiCacheController
from sglang.srt.mem_cache.storage import StorageBackendFactory
from vllm.v1.kv_offload import config as offloading
from vllm.v1.kv_offload.base import LookupResult, ReqContext, make_offload_key
from vllm.v1.kv_offload.tiering.base import TransferJob
from vllm.v1.kv_offload.tiering.fs.manager import FileSystemTierManager

POLL_SECONDS = 0.0002
BLOCK_BYTES = 2 << 20
WORDS_PER_MARK = (64 << 10) // 8


def hashes(prompt: int, count: int) -> list[bytes]:
    return [hashlib.sha256(f"{prompt} {n}".encode()).digest() for n in range(count)]


def prefix(hits: Iterable[bool]) -> int:
    return sum(takewhile(bool, hits))


class Interface(ABC):
    """Stores and loads the blocks of numbered prompts."""

    def __init__(self, count: int, memory: torch.Tensor):
        """Each row of `memory` has a piece of every block."""
        self.count = count
        source, target = memory.view(torch.int64).unflatten(1, (2, count, -1)).unbind(1)
        # These values compress like a KV cache.
        source.view(torch.bfloat16).normal_(generator=torch.Generator().manual_seed(1))
        self._source = source.numpy()
        self._target = target.numpy()
        self._unmarked = self._source[..., ::WORDS_PER_MARK].copy()

    @abstractmethod
    def open(self, store: str, place: str) -> None:
        """Connects to a store. `place` is an endpoint or a folder."""

    @abstractmethod
    def store(self, prompt: int) -> bool:
        """Returns whether all blocks were accepted."""

    @abstractmethod
    def load(self, prompt: int) -> int:
        """Looks the blocks up, loads the prefix that it found, and returns its length."""

    @abstractmethod
    def close(self) -> None: ...

    def mark(self, prompt: int) -> None:
        """Makes the blocks to be stored differ from those of every other prompt."""
        self._source[..., ::WORDS_PER_MARK] = self._unmarked ^ prompt

    def clear(self, whole: bool) -> None:
        self._target[..., :: 1 if whole else WORDS_PER_MARK] = 0

    def holds(self, prompt: int, blocks: int, whole: bool) -> bool:
        """Compares the marks of the first loaded blocks, or all their bytes."""
        self.mark(prompt)
        step = 1 if whole else WORDS_PER_MARK
        return bool(numpy.array_equal(self._source[:, :blocks, ::step], self._target[:, :blocks, ::step]))


class L2Adapter(Interface):
    """LMCache's L2 adapters, with objects on the heap."""

    def __init__(self, count: int):
        self._memory = l2_data.make_aligned_tensor(2 * count * BLOCK_BYTES)
        self._objects = [l2_data.make_memory_objects(half, count, BLOCK_BYTES, 0) for half in self._memory.chunk(2)]
        super().__init__(count, self._memory[None])
        shape = torch.Size([BLOCK_BYTES // 2])
        for each in self._objects[0] + self._objects[1]:
            each.meta.shape = shape
            each.meta.dtype = torch.bfloat16
        self._layouts = {0: MemoryLayoutDesc([shape], [torch.bfloat16])}

    def open(self, store: str, place: str) -> None:
        settings = {"base_path": place}
        config = chunks.plugin(place) if store == "KVKeep" else get_l2_adapter_config_class(store).from_dict(settings)
        self._adapter = create_l2_adapter(config, l1_memory_desc=l2_data.create_l1_memory_desc(self._memory))

    def _keys(self, prompt: int) -> list[ObjectKey]:
        return [ObjectKey(key, "bench", 0) for key in hashes(prompt, self.count)]

    def store(self, prompt: int) -> bool:
        return bool(chunks.store(self._adapter, self._keys(prompt), self._objects[0]).is_successful())

    def load(self, prompt: int) -> int:
        keys = self._keys(prompt)
        locked = chunks.lookup(self._adapter, keys, self._layouts)
        found = prefix(locked)
        loaded = found and prefix(chunks.load(self._adapter, keys[:found], self._objects[1][:found]))
        self._adapter.submit_unlock(list(compress(keys, locked)))
        return loaded

    def close(self) -> None:
        self._adapter.close()


class VllmTier(Interface):
    """vLLM's secondary tiers, below a host tier in a file of /dev/shm."""

    TOKENS = 16

    def __init__(self, count: int):
        self._file = tempfile.NamedTemporaryFile(prefix="kvkeep-bench-", dir="/dev/shm")  # noqa: SIM115
        self._file.truncate(2 * count * BLOCK_BYTES)
        memory = numpy.frombuffer(mmap.mmap(self._file.fileno(), 0), numpy.uint8)
        self._view = memory.reshape(2 * count, BLOCK_BYTES).data
        super().__init__(count, torch.from_numpy(memory)[None])
        config = offloading.OffloadingConfig(
            groups=(offloading.OffloadingGroupConfig(self.TOKENS, ("0",), 0),),
            worker_kv_bytes_per_block=BLOCK_BYTES,
            enable_kv_cache_events=False,
            extra_config={},
            engine_id="bench",
            model=offloading.OffloadingModelConfig("bench", "bfloat16"),
            cache=offloading.OffloadingCacheConfig(self.TOKENS, 1),
            parallel=offloading.OffloadingParallelConfig(0, 1, 1, 1, 1, 1, 0, 1, None, True),
        )
        events = SimpleNamespace(enable_kv_cache_events=False)
        self._spec = SimpleNamespace(config=config, blocks_per_chunk=1, kv_events_config=events)

    def open(self, store: str, place: str) -> None:
        if store == "KVKeep":
            self._tier = KVKeepTier(self._spec, self._view, store, endpoint=place, weights_id="weights 1")
            assert self._tier._binding and self._tier._binding.wait(60)
        else:
            self._tier = FileSystemTierManager(self._spec, self._view, store, place)

    def _begin(self, prompt: int) -> ReqContext:
        request = ReqContext(os.urandom(8).hex())
        for n, key in enumerate(hashes(prompt, self.count)):
            request.set_offload_key_position(make_offload_key(key, 0), (n + 1) * self.TOKENS)
        self._tier.on_new_request(request)
        return request

    def _run(self, submit: Callable[[TransferJob], object], request: ReqContext, first_chunk: int, count: int) -> bool:
        chunk_ids = numpy.arange(first_chunk, first_chunk + count)
        submit(TransferJob(0, list(request._offload_key_positions)[:count], chunk_ids, first_chunk > 0, request))
        [result] = wait_until(lambda: list(self._tier.get_finished_jobs()), 60, "the job ends", POLL_SECONDS)
        return bool(result.success)

    def store(self, prompt: int) -> bool:
        request = self._begin(prompt)
        is_stored = self._run(self._tier.submit_store, request, 0, self.count)
        self._tier.on_request_finished(request)
        return is_stored

    def load(self, prompt: int) -> int:
        request = self._begin(prompt)

        def step() -> list[bool] | None:
            results = [self._tier.lookup(key, request) for key in request._offload_key_positions]
            self._tier.on_schedule_end(None)
            return None if LookupResult.RETRY in results else [result == LookupResult.HIT for result in results]

        found = prefix(wait_until(step, 60, "the lookup ends", POLL_SECONDS))
        is_loaded = found and self._run(self._tier.submit_load, request, self.count, found)
        self._tier.on_request_finished(request)
        return found if is_loaded else 0

    def close(self) -> None:
        self._file.close()
        self._tier.shutdown()


class SglangStorage(Interface):
    """SGLang's storage back ends, with its default allocator and pages of 2 MiB."""

    def __init__(self, count: int):
        self._pool = pools.mha_pool("page_first", pages=2 * count, layers=8, heads=8, dim=128)
        self._indices = pools.indices(self._pool, range(2 * count)).chunk(2)
        # The first dimension has the keys and the values, and the second the tokens.
        super().__init__(count, self._pool.kv_buffer[:, : 2 * count * pools.PAGE].flatten(1))

    def open(self, store: str, place: str) -> None:
        if store == "KVKeep":
            backend = pools.backend(place, self._pool)
            pools.ready(backend)
        else:
            config = pools.config("")
            config.extra_config = {"file_storage_path": place}
            backend = StorageBackendFactory.create_backend(store, config, self._pool)
            backend.register_mem_pool_host(self._pool)
        self._controller = SimpleNamespace(storage_backend=backend, storage_host_pool=self._pool, page_size=pools.PAGE)

    def _keys(self, prompt: int) -> list[str]:
        return [key.hex() for key in hashes(prompt, self.count)]

    def store(self, prompt: int) -> bool:
        return bool(HiCacheController._page_set_zero_copy(self._controller, self._keys(prompt), self._indices[0]))

    def load(self, prompt: int) -> int:
        keys = self._keys(prompt)
        found = self._controller.storage_backend.batch_exists(keys)
        load = HiCacheController._page_get_zero_copy
        operation = SimpleNamespace(request_id="bench", is_terminated=lambda: False)
        return int(found and load(self._controller, operation, keys[:found], self._indices[1][: found * pools.PAGE]))

    def close(self) -> None:
        getattr(self._controller.storage_backend, "close", lambda: None)()
