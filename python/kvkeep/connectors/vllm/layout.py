"""The layout of vLLM's KV cache, and its memory.

| vLLM | KVKeep |
|---|---|
| tokens of one hash | tokens per block |
| KV cache group | group, in vLLM's order: `all` for full attention, `window` for a sliding window |
| tensor-parallel rank | rank; one for all if every rank has the same bytes (MLA) |
| block of a group, all its layers | one part: the pages of the layers one after the other, in the order of the group |
"""

from __future__ import annotations

import ctypes
import fcntl
import math
import mmap
import os
from dataclasses import dataclass

from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1.core.kv_cache_utils import resolve_kv_cache_block_sizes, resolve_none_hash_seed
from vllm.v1.kv_cache_interface import MLAAttentionSpec

import kvkeep

from .. import gpu
from .releases import CAN_SLEEP, Unsupported, layer_specs, window_of

MIN_SHARE = 64 << 20
"""Smaller memory is not shared with the server but copied through the socket. Allocators put only larger allocations on their own pages, and only
whole pages can be shared."""
_MAP_FIXED = 0x10


@dataclass(frozen=True)
class Shape:
    """The layout as the scheduler and the workers need it."""

    layout: kvkeep.KvLayout
    tokens_per_block: int
    tokens_per_part: tuple[int, ...]
    """Per group."""
    window: tuple[int | None, ...]
    """Per group: tokens of its window. None: the group needs all tokens."""
    part_bytes: tuple[int, ...]
    """Per group: bytes of the part of one rank."""
    replicated: bool
    """Every tensor-parallel rank has the same bytes. The first one stores them."""
    aligned_to: int
    """Loaded prefixes end at a multiple of this number of tokens."""

    @property
    def groups(self) -> int:
        return len(self.tokens_per_part)


def shape_of(vllm_config, kv_cache_config, name: str, prefill_us_per_token: int, near: bool) -> Shape:
    """Raises Unsupported with the reason if the connector does not support this configuration."""
    parallel, cache = vllm_config.parallel_config, vllm_config.cache_config
    for what, size in (
        ("pipeline", parallel.pipeline_parallel_size),
        ("prefill context", parallel.prefill_context_parallel_size),
        ("decode context", parallel.decode_context_parallel_size),
    ):
        if size > 1:
            raise Unsupported(f"{what} parallelism is not supported")
    if not cache.enable_prefix_caching:
        raise Unsupported("blocks have no keys without prefix caching (--enable-prefix-caching)")
    groups = kv_cache_config.kv_cache_groups
    if kv_cache_config.prefix_cacheable_group_ids != tuple(range(len(groups))):
        raise Unsupported("vLLM does not cache the prefixes of a KV cache group, or does not open it to connectors")
    _, tokens_per_block = resolve_kv_cache_block_sizes(kv_cache_config, vllm_config)
    tp, replicas = parallel.tensor_parallel_size, kv_cache_config.kv_tp_replicas
    specs = [layer_specs(group) for group in groups]
    replicated = tp > 1 and replicas == tp and all(isinstance(s, MLAAttentionSpec) for group in specs for s in group)
    ranks = 1 if replicated else tp
    windows = tuple(window_of(group) for group in groups)
    part_bytes = tuple(sum(spec.page_size_bytes for spec in group) for group in specs)
    tokens_per_part = tuple(group[0].block_size for group in specs)
    declared = [
        kvkeep.Group(tokens, size, rule=("window", window) if window else "all", ranks=ranks, replicated=replicated)
        for tokens, size, window in zip(tokens_per_part, part_bytes, windows)
    ]
    algorithm = cache.prefix_caching_hash_algo
    if algorithm.startswith("xxhash") and "PYTHONHASHSEED" not in os.environ:
        raise Unsupported(f"keys made by {algorithm} differ from process to process: set PYTHONHASHSEED, or use sha256")
    dtype = vllm_config.model_config.dtype if cache.cache_dtype == "auto" else cache.cache_dtype
    layout = kv_cache_config.kv_cache_layout or cache.kv_cache_layout or "unknown"
    return Shape(
        layout=kvkeep.KvLayout(
            name,
            declared,
            dtype=str(dtype).removeprefix("torch."),
            memory_layout=f"vllm-{vllm_config.device_config.device_type}-{layout}",
            hash_algorithm=algorithm,
            hash_seed=resolve_none_hash_seed(get_hash_fn_by_name(algorithm)),
            tokens_per_block=tokens_per_block,
            tp=tp,
            prefill_us_per_token=prefill_us_per_token,
            near_row_values=_row_values(specs, str(dtype), str(layout)) if near else 0,
        ),
        tokens_per_block=tokens_per_block,
        tokens_per_part=tokens_per_part,
        window=windows,
        part_bytes=part_bytes,
        replicated=replicated,
        aligned_to=math.lcm(tokens_per_block, *tokens_per_part),
    )


def _row_values(specs: list, dtype: str, layout: str) -> int:
    """Returns the number of contiguous values of one token in a page: those of all heads if the tokens come first, or those of one head."""
    if not dtype.endswith("bfloat16"):
        raise Unsupported(f"the option near needs a KV cache of bfloat16, and this one has {dtype}")
    rows = {s.page_size_bytes // (2 * s.block_size * (1 if "NH" in layout else s.num_kv_heads)) for group in specs for s in group}
    if len(rows) > 1:
        raise Unsupported("the option near needs layers whose heads have the same size")
    return rows.pop()


def geometries(vllm_config, kv_cache_config, kv_caches: dict, shape: Shape, share: bool):
    """Returns the memory of the blocks of each group, the region to register before the first transfer, or None, and the memory on a GPU, or None.
    `kv_caches`: the tensors by layer, as vLLM passes them.

    Raises Unsupported if the KV cache is on another device, or is not placed as the configuration says.
    """
    base, size, device = _allocation(kv_cache_config, kv_caches)
    number, region, memory = gpu.number_of(device), None, None
    if number is not None:
        _check_gpu(vllm_config, kv_cache_config)
        memory = gpu.GpuMemory(number, base, size, sum(shape.part_bytes))
        region = memory.region
    elif device.type != "cpu":
        raise Unsupported(
            f"the connector does not support a KV cache on {device.type}: use vLLM's OffloadingConnector with "
            "kvkeep.connectors.vllm_tier (docs/engines/vllm.md)"
        )
    elif share and size >= MIN_SHARE:
        region = shared(base, size)
    out = []
    for group, expected in zip(kv_cache_config.kv_cache_groups, shape.part_bytes):
        pages = {layer: spec.page_size_bytes for layer, spec in zip(group.layer_names, layer_specs(group))}
        areas, at = [], 0
        for first, count, page, placed in _runs(kv_cache_config, group.layer_names, pages):
            buffer = kvkeep.MemorySlice((base, size), first, page, stride=placed.layer_stride, count=count)
            areas.append((buffer, placed.block_stride))
            at += page * count
        if at != expected:
            raise Unsupported(f"a block has {at} bytes, not {expected}")
        out.append(kvkeep.Geometry(areas, kv_cache_config.num_blocks))
    return out, region, memory


def _check_gpu(vllm_config, kv_cache_config) -> None:
    """Raises Unsupported if blocks of this configuration cannot be copied from and to a GPU."""
    if vllm_config.model_config.enable_sleep_mode and not CAN_SLEEP:
        raise Unsupported(
            "sleep mode removes the KV cache from the GPU while blocks are copied: install vLLM 0.33 or newer, or start without "
            "--enable-sleep-mode"
        )
    if kv_cache_config.needs_kv_cache_zeroing:
        raise Unsupported("vLLM overwrites new blocks of this model before a running save has ended")
    if len({layer_specs(group)[0].block_size for group in kv_cache_config.kv_cache_groups}) > 1:
        raise Unsupported("groups with different block sizes are not supported on a GPU")


def _allocation(kv_cache_config, kv_caches: dict):
    """Returns the address, size and device of the one allocation that has the whole KV cache."""
    bases = set()
    for placed in kv_cache_config.kv_cache_tensors:
        for n, layer in enumerate(placed.layers):
            tensor = kv_caches.get(layer)
            if tensor is None:
                raise Unsupported(f"layer {layer} has no KV")
            bases.add((tensor.data_ptr() - placed.offset - n * placed.layer_stride, placed.size, tensor.device))
    if len(bases) != 1:
        raise Unsupported("the KV cache is not in one allocation, as the configuration says")
    return bases.pop()


def _runs(kv_cache_config, layers: list[str], pages: dict[str, int]):
    """Yields (offset of the first page of block 0, number of pages, bytes of a page, placement), so that as few runs as possible cover all layers in
    order."""
    buffers = {
        layer: (placed, n) for placed in kv_cache_config.kv_cache_tensors for n, layer in enumerate(placed.layers)
    }
    run = None
    for layer in layers:
        placed, n = buffers[layer]
        if run and run[3] is placed and n == run[4] and pages[layer] == run[2]:
            run[1] += 1
            run[4] += 1
            continue
        if run:
            yield run[0], run[1], run[2], run[3]
        run = [placed.offset + n * placed.layer_stride, 1, pages[layer], placed, n + 1]
    if run:
        yield run[0], run[1], run[2], run[3]


_shared: dict[int, kvkeep.Region] = {}


def shared(address: int, size: int) -> kvkeep.Region | None:
    """Moves memory of this process into a file that the server can map, without changing its address. None: this is not possible.

    The pages are copied into a sealed memfd, which is then mapped at the same address. So the tensors of the engine keep their address and
    content. Only whole pages can be mapped, so the memory must be an allocation with its own pages, as large allocations are. Nobody may write to
    it during this call.
    """
    page = mmap.PAGESIZE
    first, end = address // page * page, -(-(address + size) // page) * page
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
