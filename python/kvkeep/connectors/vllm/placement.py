"""Finds the blocks of a worker in its memory. The tensors show where they are, so any of vLLM's layouts works, and any number of
allocations."""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch

import kvkeep

from .. import gpu
from .layout import Shape
from .releases import CAN_SLEEP, Unsupported, layer_specs

MIN_SHARE = 64 << 20
"""Smaller memory is not shared with the server but copied through the socket. Allocators put only larger allocations
on their own pages, and only whole pages can be shared."""
_MAP_FIXED = 0x10


@dataclass(frozen=True)
class Placement:
    geometries: list[kvkeep.Geometry | None]
    """For each stored group. None: this worker has none of its layers."""
    regions: list[kvkeep.Region]
    """To be registered before the first transfer."""
    memory: gpu.GpuMemory | None = None


@dataclass
class _Run:
    """Pieces of block 0 with equal sizes and distances."""

    allocation: tuple[int, int]
    offset: int
    bytes: int
    block_stride: int
    stride: int = 0
    count: int = 1

    def absorb(self, other: _Run) -> bool:
        """Adds the other piece if it continues this run."""
        stride = self.stride or other.offset - self.offset
        is_alike = (other.allocation, other.bytes, other.block_stride) == (
            self.allocation,
            self.bytes,
            self.block_stride,
        )
        if not is_alike or stride < self.bytes or other.offset != self.offset + self.count * stride:
            return False
        self.stride = stride
        self.count = self.count + 1
        return True


def placement_of(
    vllm_config: Any,
    kv_cache_config: Any,
    kv_caches: Mapping[str, torch.Tensor],
    shape: Shape,
    share: bool,
    direct_copies: bool = True,
    pin_pause_factor: float = 2.0,
) -> Placement:
    """`kv_caches`: the tensors by layer. Raises Unsupported if they cannot be copied."""
    groups = [kv_cache_config.kv_cache_groups[group.number] for group in shape.groups]
    runs = [_merged(_pieces(kv_cache_config, group, kv_caches)) for group in groups]
    allocations = list(dict.fromkeys(run.allocation for of_group in runs for run in of_group))
    devices = {kv_caches[layer].device for group in groups for layer in group.layer_names}
    if len(devices) > 1:
        raise Unsupported("the KV cache of a worker is on several devices")
    regions = []
    memory = None
    for device in devices:
        if (number := gpu.number_of(device)) is not None:
            _check_gpu(vllm_config)
            block_bytes = sum(max(group.stage_bytes) * group.pieces for group in shape.groups)
            memory = gpu.GpuMemory(number, allocations, block_bytes, direct_copies, pin_pause_factor)
            regions = memory.regions
        elif device.type != "cpu":
            raise Unsupported(
                f"the connector does not support a KV cache on {device.type}: use vLLM's OffloadingConnector with "
                "kvkeep.connectors.vllm_tier (docs/engines/vllm.md)"
            )
        elif share:
            moved = (shared(address, size) for address, size in allocations if size >= MIN_SHARE)
            regions = [region for region in moved if region is not None]
    geometries = [_geometry(of_group, kv_cache_config.num_blocks) if of_group else None for of_group in runs]
    return Placement(geometries, regions, memory)


def block_of(kv_cache_config: Any, layer: str, tensor: torch.Tensor, block: int) -> torch.Tensor:
    """Returns one block of a layer. A kernel can divide it into several smaller ones."""
    split = _block_stride(kv_cache_config, layer) // (tensor.stride(0) * tensor.element_size())
    return tensor[block * split : (block + 1) * split]


def _block_stride(kv_cache_config: Any, layer: str) -> int:
    return next(int(placed.block_stride) for placed in kv_cache_config.kv_cache_tensors if layer in placed.layers)


def _pieces(kv_cache_config: Any, group: Any, kv_caches: Mapping[str, torch.Tensor]) -> Iterator[_Run]:
    for layer, spec in zip(group.layer_names, layer_specs(group), strict=True):
        if not isinstance(tensor := kv_caches.get(layer), torch.Tensor):
            raise Unsupported(f"layer {layer} has no KV cache")
        storage = tensor.untyped_storage()
        size = tensor.element_size()
        allocation = (storage.data_ptr(), storage.nbytes())
        offset = tensor.data_ptr() - storage.data_ptr()
        block_stride = _block_stride(kv_cache_config, layer)
        if block_stride % (tensor.stride(0) * size):
            raise Unsupported(f"the blocks of layer {layer} are not placed as vLLM's configuration says")
        # Layouts such as LHBNC put other blocks or layers between the heads of a page.
        is_scattered = tensor.dim() == 4 and tensor.stride(1) > tensor.shape[2] * tensor.shape[3]
        heads = tensor.shape[1] if is_scattered else 1
        for head in range(heads):
            yield _Run(allocation, offset + head * tensor.stride(1) * size, spec.page_size_bytes // heads, block_stride)


def _merged(pieces: Iterator[_Run]) -> list[_Run]:
    runs: list[_Run] = []
    for piece in pieces:
        if not (runs and runs[-1].absorb(piece)):
            runs.append(piece)
    return runs


def _geometry(runs: list[_Run], blocks: int) -> kvkeep.Geometry:
    slices = (kvkeep.MemorySlice(r.allocation, r.offset, r.bytes, stride=r.stride, count=r.count) for r in runs)
    return kvkeep.Geometry([(memory, run.block_stride) for memory, run in zip(slices, runs, strict=True)], blocks)


def _check_gpu(vllm_config: Any) -> None:
    if vllm_config.model_config.enable_sleep_mode and not CAN_SLEEP:
        raise Unsupported(
            "sleep mode removes the KV cache from the GPU while blocks are copied: install vLLM 0.33 or newer, or "
            "start without --enable-sleep-mode"
        )


_shared: dict[int, kvkeep.Region] = {}


def shared(address: int, size: int) -> kvkeep.Region | None:
    """Moves memory of this process into a file that the server can map, without changing its address. None: this is not possible.

    The pages are copied into a sealed memfd, which is then mapped at the same address. So the tensors of the engine keep their address and
    content. Only whole pages can be mapped, so the memory must be an allocation with its own pages, as large allocations are. Nobody may write to
    it during this call.
    """
    page = mmap.PAGESIZE
    first = address // page * page
    end = -(-(address + size) // page) * page
    if region := _shared.get(first):
        # Another connector of this worker has shared it already.
        return region
    if not _is_private_memory(first, end):
        return None
    fd = os.memfd_create("kvkeep-kv", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
    try:
        os.posix_fallocate(fd, 0, end - first)
        fcntl.fcntl(fd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW)
        old = memoryview((ctypes.c_char * (end - first)).from_address(first)).cast("B")
        done = 0
        while done < end - first:
            done += os.pwrite(fd, old[done : done + (64 << 20)], done)
        libc = ctypes.CDLL(None, use_errno=True)
        libc.mmap.restype = ctypes.c_void_p
        libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
        there = libc.mmap(first, end - first, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED | _MAP_FIXED, fd, 0)
        if there != first:
            return None
        _shared[first] = kvkeep.Region.from_fd(fd, 0, end - first, also_at=first)
        return _shared[first]
    except OSError:
        return None
    finally:
        os.close(fd)


def _is_private_memory(first: int, end: int) -> bool:
    """Returns whether all pages from `first` to `end` are private writable memory without a file."""
    at = first
    with open("/proc/self/maps") as maps:
        for line in maps:
            span, rights, _, _, inode = line.split()[:5]
            low, high = (int(x, 16) for x in span.split("-"))
            if high <= at or at < low:
                continue
            if rights != "rw-p" or inode != "0":
                return False
            at = high
            if at >= end:
                return True
    return False
