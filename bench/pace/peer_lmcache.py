"""LMCache in the engine's process, on the simulated link and disk. A process can have only one of its ranks."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from vllm.config import ModelConfig
from vllm.distributed import parallel_state
from vllm.v1.core.sched.output import CachedRequestData

from .engine import Engine
from .machine import Way
from .rig import Rig


class BlockingCopies:
    """Replaces LMCache's kernels. As with them, the engine's thread waits for each load and save."""

    def __init__(self, rig: Rig) -> None:
        self._machine, self._clock = rig.machine, rig.clock

    def batched_to_gpu(self, chunks: list[Any], *_: object, **__: object) -> None:
        self._copy(Way.LOAD, chunks, self._clock.now())

    def batched_from_gpu(self, chunks: list[Any], *_: object, **__: object) -> None:
        self._copy(Way.SAVE, chunks, self._machine.compute(self._clock.now()))

    def _copy(self, way: Way, chunks: list[Any], start: float) -> None:
        self._clock.wait_until(start + self._machine.count(way, sum(chunk.get_size() for chunk in chunks)))


def _time_disk(rig: Rig, backend: Any) -> None:
    read, write = backend.batched_get_blocking, backend.write_file

    def timed_read(self: Any, keys: list[Any]) -> Any:
        chunks = read(self, keys)
        rig.clock.sleep(rig.machine.count(Way.READ, sum(chunk.get_size() for chunk in chunks if chunk)))
        return chunks

    def timed_write(self: Any, memory: memoryview, path: str) -> None:
        rig.machine.use_disk(Way.WRITE, len(memory))
        write(self, memory, path)

    backend.batched_get_blocking, backend.write_file = timed_read, timed_write


def with_lmcache(rig: Rig, gpu_tokens: int, dram_bytes: int, disk_bytes: int) -> Engine:
    # tests/engines/environment puts the last release with this mode beside its virtual environment.
    sys.path.insert(0, str(Path(sys.prefix).with_name("in_process")))
    os.environ.update(
        LMCACHE_MAX_LOCAL_CPU_SIZE=str(dram_bytes / 2**30),
        LMCACHE_DISABLE_BANNER="1",
        LMCACHE_LOCAL_DISK=f"file://{rig.folder}/files/",
        LMCACHE_MAX_LOCAL_DISK_SIZE=str(disk_bytes / 2**30),
    )
    from lmcache.v1 import gpu_connector
    from lmcache.v1.storage_backend.local_disk_backend import LocalDiskBackend

    gpu_connector.CreateGPUConnector = lambda *_, **__: BlockingCopies(rig)
    _time_disk(rig, LocalDiskBackend)
    parallel_state._TP = SimpleNamespace(broadcast=None, broadcast_object=None, rank_in_group=0, world_size=1)
    parallel_state._PP = SimpleNamespace(is_last_rank=True)
    # LMCache still reads this field. vLLM sends resumed requests as new ones.
    CachedRequestData.resumed_req_ids = ()
    # It takes the size of a block from the model, and not from the scaled KV cache.
    ModelConfig.get_num_layers = ModelConfig.get_num_kv_heads = lambda *_: 1
    ModelConfig.get_head_size = lambda _: rig.part_bytes // (4 * rig.model.block_tokens)
    return rig.engine_with({"kv_connector": "LMCacheConnectorV1", "kv_load_failure_policy": "recompute"}, gpu_tokens)
