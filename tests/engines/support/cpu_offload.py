"""vLLM's host tier refuses to copy a KV cache on a CPU. This module copies it, so that the tiers below can be tested on a machine without a GPU."""

from __future__ import annotations

import ctypes
import time

from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu import shared_offload_region
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec


class CpuOffloadingSpec(TieringOffloadingSpec):
    """vLLM's own classes with another worker."""

    def get_worker(self, kv_caches):
        if not self._worker:
            segments = getattr(shared_offload_region, "REGION_SEGMENTS", None)
            region = SharedOffloadRegion(
                engine_id=self._engine_id,
                num_chunks=self.num_chunks,
                rank=self.config.parallel.rank,
                kv_bytes_per_chunk=self.kv_bytes_per_chunk,
                cpu_page_size=self.cpu_page_size_per_worker,
                **({"num_segments": segments} if segments else {}),
            )
            self._worker = CopyingWorker(kv_caches, self.blocks_per_chunk, region)
        return self._worker


def install():
    """Lets vLLM's own `TieringOffloadingSpec` copy on a CPU. `ops/dev/docs` uses it as a plugin of vLLM."""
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

    def submit_load(self, job_id, src_spec, dst_spec, expedited=False) -> bool:
        return self._copy(job_id, dst_spec, src_spec, to_host=False)

    def _copy(self, job_id, engine, host, to_host: bool) -> bool:
        if hasattr(engine, "ptrs"):
            return self._copy_addresses(job_id, engine, host, to_host)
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

    def _copy_addresses(self, job_id, engine, host, to_host: bool) -> bool:
        """Newer releases name the address of each page, ordered by group, layer and block."""
        started, pages, host_ids = time.perf_counter(), zip(engine.ptrs.tolist(), engine.sizes.tolist()), list(host.block_ids)
        for layers, count, index in zip(self._groups, engine.group_block_counts, engine.block_indices, strict=True):
            first = index % self._per_chunk if count else 0
            for layer in layers:
                _, chunks, page = self._pairs[layer.tensor_idx]
                for n, (address, size) in zip(range(first, first + count), pages):
                    in_host = chunks[int(host_ids[n // self._per_chunk]), n % self._per_chunk * page :].data_ptr()
                    ctypes.memmove(*((in_host, address) if to_host else (address, in_host)), size)
            del host_ids[: -(-(first + count) // self._per_chunk)]
        self._over.append(TransferResult(job_id, True, int(engine.sizes.sum()), time.perf_counter() - started))
        return True

    def get_finished(self):
        over, self._over = self._over, []
        return over

    def wait(self, job_ids) -> None:
        pass

    make_compute_wait = wait

    def shutdown(self) -> None:
        self._pairs = []
        self._region.cleanup()
