"""vLLM's host tier refuses to copy a KV cache on a CPU. This module copies it, so that the tiers below can be tested on a machine without a GPU."""

from __future__ import annotations

import time

from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec


class CpuOffloadingSpec(TieringOffloadingSpec):
    """vLLM's own classes with another worker."""

    def get_worker(self, kv_caches):
        if not self._worker:
            region = SharedOffloadRegion(
                engine_id=self._engine_id,
                num_chunks=self.num_chunks,
                rank=self.config.parallel.rank,
                kv_bytes_per_chunk=self.kv_bytes_per_chunk,
                cpu_page_size=self.cpu_page_size_per_worker,
            )
            self._worker = CopyingWorker(kv_caches, self.blocks_per_chunk, region)
        return self._worker


def install():
    """Lets vLLM's own `TieringOffloadingSpec` copy on a CPU. `tests/docs` uses it as a plugin of vLLM."""
    TieringOffloadingSpec.get_worker = CpuOffloadingSpec.get_worker


class CopyingWorker(OffloadingWorker):
    """Copies in the calling thread."""

    def __init__(self, caches, blocks_per_chunk: int, region: SharedOffloadRegion):
        self._groups = caches.group_data_refs
        self._per_chunk, self._region, self._over = blocks_per_chunk, region, []
        # For each tensor, the engine's blocks and their memory in the chunks of the host.
        self._pairs = [
            (t.tensor, region.create_next_worker_view(t.page_size_bytes * blocks_per_chunk), t.page_size_bytes)
            for t in caches.tensors
        ]

    def submit_store(self, job_id, src_spec, dst_spec) -> bool:
        return self._copy(job_id, src_spec, dst_spec, to_host=True)

    def submit_load(self, job_id, src_spec, dst_spec) -> bool:
        return self._copy(job_id, dst_spec, src_spec, to_host=False)

    def _copy(self, job_id, engine, host, to_host: bool) -> bool:
        started, copied = time.perf_counter(), 0
        engine_ids, host_ids = list(engine.block_ids), list(host.block_ids)
        for layers, count, index in zip(self._groups, engine.group_sizes, engine.block_indices, strict=True):
            if not count:
                continue
            first = index % self._per_chunk
            for n, block in enumerate(engine_ids[:count], start=first):
                chunk, within = int(host_ids[n // self._per_chunk]), n % self._per_chunk
                for layer in layers:
                    (blocks, chunks, page), used = self._pairs[layer.tensor_idx], layer.page_size_bytes
                    a, b = blocks[int(block), :used], chunks[chunk, within * page :][:used]
                    if to_host:
                        b.copy_(a)
                    else:
                        a.copy_(b)
                    copied += used
            del engine_ids[:count], host_ids[: -(-(first + count) // self._per_chunk)]
        self._over.append(TransferResult(job_id, True, copied, time.perf_counter() - started))
        return True

    def get_finished(self):
        over, self._over = self._over, []
        return over

    def wait(self, job_ids) -> None:
        pass

    def shutdown(self) -> None:
        self._pairs = []
        self._region.cleanup()
