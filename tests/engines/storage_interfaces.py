"""The storage interfaces of LMCache, vLLM and SGLang, called as these programs call them. bench_interfaces.py measures them.

A subclass of `Interface` owns the engine's memory: one half is stored, and the other receives the loads.
"""

from __future__ import annotations

import hashlib
import mmap
import os
from pathlib import Path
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


def fill_with_values(memory: torch.Tensor) -> None:
    """Writes bf16 values that compress like a KV cache."""
    memory.view(torch.bfloat16).normal_(generator=torch.Generator().manual_seed(1))


def hashes(batch: int, count: int) -> list[bytes]:
    return [hashlib.sha256(f"{batch} {n}".encode()).digest() for n in range(count)]


class Interface:
    """`open(store, place)` connects it to a store: `place` is an endpoint, a port or a folder. `store`, `look_up` and `load` then take the
    number of a batch, and fail unless they succeed for all of its blocks."""

    source: torch.Tensor
    target: torch.Tensor

    def clear(self) -> None:
        self.target.zero_()

    def is_loaded(self) -> bool:
        return torch.equal(self.source.view(torch.int64), self.target.view(torch.int64))

    def release(self, batch: int) -> None:
        """Ends the request of a batch that was loaded."""


class L2Adapter(Interface):
    """LMCache's L2 adapters, with the objects of `lmcache bench l2`: heap memory, each with one repeated byte, unless `bf16` is set."""

    def __init__(self, object_bytes: int, count: int, bf16: bool = False):
        self.memory = l2_data.make_aligned_tensor(2 * count * object_bytes)
        self.source, self.target = self.memory.chunk(2)
        self.objects = [l2_data.make_memory_objects(half, count, object_bytes, 0) for half in self.memory.chunk(2)]
        if bf16:
            fill_with_values(self.source)
            for each in self.objects[0] + self.objects[1]:
                each.meta.shape, each.meta.dtype = torch.Size([object_bytes // 2]), torch.bfloat16
        meta = self.objects[0][0].meta
        self._layouts = {0: MemoryLayoutDesc([meta.shape], [meta.dtype])}
        self._keys = {batch: [ObjectKey(key, "bench", 0) for key in hashes(batch, count)] for batch in range(16)}

    def open(self, store: str, place: str) -> None:
        settings = {"base_path": place} if store == "fs_native" else {"host": "127.0.0.1", "port": place}
        config = chunks.plugin(place) if store == "KVKeep" else get_l2_adapter_config_class(store).from_dict(settings)
        self._adapter = create_l2_adapter(config, l1_memory_desc=l2_data.create_l1_memory_desc(self.memory))

    def store(self, batch: int) -> None:
        assert chunks.store(self._adapter, self._keys[batch], self.objects[0]).is_successful()

    def look_up(self, batch: int) -> None:
        assert all(chunks.lookup(self._adapter, self._keys[batch], self._layouts))

    def load(self, batch: int) -> None:
        assert all(chunks.load(self._adapter, self._keys[batch], self.objects[1]))

    def release(self, batch: int) -> None:
        self._adapter.submit_unlock(self._keys[batch])

    def close(self) -> None:
        self._adapter.close()


class VllmTier(Interface):
    """vLLM's secondary tiers, below a host tier in a file of /dev/shm."""

    TOKENS = 16

    def __init__(self, chunk_bytes: int, count: int, file: Path):
        with file.open("w+b") as opened:
            opened.truncate(2 * count * chunk_bytes)
            memory = numpy.frombuffer(mmap.mmap(opened.fileno(), 0), numpy.uint8)
        self._view, self._count = memoryview(memory.reshape(2 * count, chunk_bytes)), count
        self.source, self.target = torch.from_numpy(memory).chunk(2)
        fill_with_values(self.source)
        self._requests: dict[int, ReqContext] = {}
        config = offloading.OffloadingConfig(
            groups=(offloading.OffloadingGroupConfig(self.TOKENS, ("0",), 0),),
            worker_kv_bytes_per_block=chunk_bytes,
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
            assert self._tier._binding.wait(60)
        else:
            self._tier = FileSystemTierManager(self._spec, self._view, store, place)

    def _begin(self, batch: int) -> ReqContext:
        request = self._requests[batch] = ReqContext(os.urandom(8).hex())
        for n, key in enumerate(hashes(batch, self._count)):
            request.set_offload_key_position(make_offload_key(key, 0), (n + 1) * self.TOKENS)
        self._tier.on_new_request(request)
        return request

    def _run(self, submit, request: ReqContext, first_chunk: int) -> None:
        chunk_ids = numpy.arange(first_chunk, first_chunk + self._count)
        submit(TransferJob(0, list(request._offload_key_positions), chunk_ids, first_chunk > 0, request))
        [result] = wait_until(lambda: list(self._tier.get_finished_jobs()), 60, "the job ends", POLL_SECONDS)
        assert result.success

    def store(self, batch: int) -> None:
        self._run(self._tier.submit_store, self._begin(batch), 0)
        self.release(batch)

    def look_up(self, batch: int) -> None:
        request = self._begin(batch)

        def step() -> bool:
            found = {self._tier.lookup(key, request) for key in request._offload_key_positions}
            self._tier.on_schedule_end(None)
            assert LookupResult.MISS not in found
            return found == {LookupResult.HIT}

        wait_until(step, 60, "the lookup ends", POLL_SECONDS)

    def load(self, batch: int) -> None:
        self._run(self._tier.submit_load, self._requests[batch], self._count)

    def release(self, batch: int) -> None:
        self._tier.on_request_finished(self._requests.pop(batch))

    def close(self) -> None:
        self._tier.shutdown()


class SglangStorage(Interface):
    """SGLang's storage back ends, with its default allocator and pages of 2 MiB."""

    def __init__(self, count: int):
        self._pool = pools.mha_pool("page_first", pages=2 * count, layers=8, heads=8, dim=128)
        self._indices = pools.indices(self._pool, range(2 * count)).chunk(2)
        self._count = count
        # The first dimension has the keys and the values, and the second the tokens.
        as_bytes, tokens = self._pool.kv_buffer.flatten(2).view(torch.uint8), count * pools.PAGE
        self.source, self.target = as_bytes[:, :tokens], as_bytes[:, tokens : 2 * tokens]
        fill_with_values(self.source)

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
        self._copies = store == "file"

    def _keys(self, batch: int) -> list[str]:
        return [key.hex() for key in hashes(batch, self._count)]

    def store(self, batch: int) -> None:
        store = HiCacheController._generic_page_set if self._copies else HiCacheController._page_set_zero_copy
        assert store(self._controller, self._keys(batch), self._indices[0])

    def look_up(self, batch: int) -> None:
        assert self._controller.storage_backend.batch_exists(self._keys(batch)) == self._count

    def load(self, batch: int) -> None:
        load = HiCacheController._generic_page_get if self._copies else HiCacheController._page_get_zero_copy
        operation = SimpleNamespace(request_id="bench", is_terminated=lambda: False)
        assert load(self._controller, operation, self._keys(batch), self._indices[1]) == self._count

    def close(self) -> None:
        getattr(self._controller.storage_backend, "close", lambda: None)()
