"""vLLM's offloading on the simulated link and disk, and a store whose transfers cost nothing."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec
from vllm.v1.kv_offload.tiering.fs import io

from . import stores
from .engine import Engine
from .machine import Way
from .rig import Rig
from .specs import Capacity


class TimedCopies(OffloadingWorker):
    """Replaces the CUDA calls of one rank. As in vLLM, a copy follows the submitted steps and earlier copies."""

    def __init__(self, rig: Rig, rank: int) -> None:
        self._is_last = rank == rig.model.ranks - 1
        self._machine = rig.machine
        self._clock = rig.clock
        self._free_at = {Way.LOAD: 0.0, Way.SAVE: 0.0}
        self._expedited_until = 0.0
        self._running: dict[int, tuple[float, Any]] = {}

    def submit_store(self, job_id: int, device_ptrs: Any, dst_spec: Any) -> bool:
        return self._submit(job_id, Way.SAVE, device_ptrs.sizes)

    def submit_load(self, job_id: int, src_spec: Any, device_ptrs: Any, expedited: bool = False) -> bool:
        return self._submit(job_id, Way.LOAD, device_ptrs.sizes, expedited)

    def get_finished(self) -> list[Any]:
        now = self._clock.now()
        return [self._running.pop(job)[1] for job, (end, _) in list(self._running.items()) if end <= now]

    def wait(self, job_ids: set[int]) -> None:
        # Real ranks wait at the same time, so the first must not keep the others from submitting.
        if self._is_last:
            self._clock.wait_until(self._end_of(job_ids))

    def make_compute_wait(self, job_ids: set[int]) -> None:
        self._machine.compute(self._end_of(job_ids))

    def _end_of(self, jobs: set[int]) -> float:
        return max((self._running[job][0] for job in jobs & self._running.keys()), default=0)

    def _submit(self, job: int, way: Way, sizes: Any, overtakes: bool = False) -> bool:
        size = int(sizes.sum())
        seconds = self._machine.copy(way, size, len(sizes))
        earliest = self._machine.compute(self._clock.now())
        self._free_at[way] = end = max(self._free_at[way], earliest) + seconds
        if overtakes:
            self._expedited_until = end = max(self._expedited_until, earliest) + seconds
        self._running[job] = (end, TransferResult(job, True, size, max(seconds, 1e-9)))
        return True


_MOVES = {Way.READ: io._load_block, Way.WRITE: io._store_block}


def with_offloading(rig: Rig, capacity: Capacity, settings: stores.Settings) -> Engine:
    """Each engine has a pool of `capacity.dram`, and all share one folder."""

    def on_disk(way: Way) -> Callable[..., object]:
        def timed(path: str, memory: memoryview, offset: int, size: int, *more: object) -> object:
            if way is Way.READ or not Path(path).exists():
                rig.machine.use_disk(way, size)
            return _MOVES[way](path, memory, offset, size, *more)

        return timed

    CPUOffloadingSpec.get_worker = lambda spec, _: TimedCopies(rig, spec.config.parallel.rank)
    io._HAS_FSIO_C = False
    io._load_block = on_disk(Way.READ)
    io._store_block = on_disk(Way.WRITE)
    os.environ.update(stores.OFFLOADING_ENVIRONMENT)
    scaled = {name: int(value / rig.machine.scale) for name, value in settings.items() if name.endswith("_bytes")}
    files = rig.folder / "files" if capacity.disk else None
    transfer = stores.offloading(rig.bytes_of(capacity.dram), files, settings | scaled)
    try:
        return rig.engine_with(transfer | {"engine_id": f"{rig.folder.name}-{rig.machine.engine}"}, capacity.gpu)
    finally:
        # Only a clean shutdown would delete the pool, which stays mapped.
        for pool in Path("/dev/shm").glob(f"vllm_offload_{rig.folder.name}*"):
            pool.unlink()


class FreeStore(KVConnectorBase_V1):
    """Keeps the blocks of every finished request, and has them in the GPU at once."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self._block_tokens: int = vllm_config.cache_config.block_size
        self._stored: set[bytes] = set()

    def _computed(self, request: Any) -> Any:
        return request.block_hashes[: (request.num_tokens - 1) // self._block_tokens]

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        found = list(itertools.takewhile(self._stored.__contains__, self._computed(request)))
        return max(0, len(found) * self._block_tokens - num_computed_tokens), False

    def request_finished(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        self._stored.update(self._computed(request))
        return False, None

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        return KVConnectorMetadata()

    def start_load_kv(self, *_: object, **__: object) -> None:
        pass

    update_state_after_alloc = wait_for_layer_load = save_kv_layer = wait_for_save = start_load_kv


def with_free_store(rig: Rig, gpu_tokens: int) -> Engine:
    return rig.engine_with({"kv_connector": "FreeStore", "kv_connector_module_path": __name__}, gpu_tokens)
