"""A host pool of SGLang, with its namespace and its memory.

| SGLang | KVKeep |
|---|---|
| page (`--page-size` tokens) | block |
| page hash: SHA-256 of all tokens to the end of the page, `extra_key` and `cache_salt` | key: 32 bytes, plus 8 random ones after a clear or new weights. The backend appends an adapter's digest to `extra_key` |
| pool: the model's pages, or a side pool (indexer, window, recurrent state, draft) | namespace `sglang/MODEL/POOL/LAYOUT`. The option `namespace` replaces `sglang/MODEL` |
| tensor-parallel and context-parallel rank | rank. A block is a hit once all ranks have stored their parts, so all find the same blocks |
| pool with the same bytes on all ranks (most MLA models) | one rank, which one writes and all read |
| pipeline stage, memory layout, data type, page size, number of ranks, shapes | layout |
"""

from __future__ import annotations

import ctypes
import functools
import hashlib
import itertools
import logging
from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig, PoolName
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.runtime_context import get_flags

import kvkeep

from .. import versions
from ..comparison import tolerance_of
from ..finite import Run, value_layout
from ..identity import Identity
from ..late_saves import Failure, piece_of
from ..options import StoreOptions
from ..puts import put_all
from ..spot_checks import Block, Values
from ..store import Store

log = logging.getLogger("sglang.kvkeep")

KEY_BYTES = 32
"""Length of the hash of a page (SHA-256)."""
_PLAIN_POOLS = ("MHATokenToKVPoolHost", "MLATokenToKVPoolHost")
_PLAIN_LAYOUTS = ("page_first", "page_first_direct", "layer_first")
"""The pages of these pools and layouts contain nothing but values."""
_EIGHT_BITS = {"fp8_e4m3": torch.float8_e4m3fn, "fp8_e5m2": torch.float8_e5m2}


class Unsupported(ValueError):
    """This pool cannot be stored."""


@dataclass(frozen=True)
class Rank:
    """The rank of this process within a pool."""

    index: int
    count: int
    replicated: bool
    """All tensor-parallel ranks have the same bytes, and SGLang lets one of them write."""


def rank_of(config: HiCacheStorageConfig, name: str, host_pool) -> Rank:
    """Returns the rank of this process. Ranks of MLA models have the same bytes, except for recurrent state and pools of heads."""
    split_anyway = name == PoolName.MAMBA or isinstance(host_pool, MHATokenToKVPoolHost)
    # Since 1.0, SGLang says whether all ranks have the same bytes. This is not so for all MLA models.
    is_replicated = getattr(config, "is_rank_replicated", config.is_mla_model)
    replicated = is_replicated and not split_anyway
    cp = config.attn_cp_size
    if not get_flags().dp.enabled and config.tp_size % cp == 0:
        # Without data-parallel attention, the tensor-parallel ranks include the context-parallel ones.
        return Rank(0, 1, True) if replicated else Rank(config.tp_rank, config.tp_size, False)
    tp_rank, tp_size = (0, 1) if replicated else (config.tp_rank, config.tp_size)
    return Rank(tp_rank * cp + config.attn_cp_rank, tp_size * cp, replicated and cp == 1)


class Pool(Store):
    """The pages of one host pool in KVKeep. Thread safe. Methods raise kvkeep.Error if the call is wrong, and return misses if the server is
    unreachable."""

    def __init__(
        self,
        client: kvkeep.Client,
        options: StoreOptions,
        config: HiCacheStorageConfig,
        name: str,
        host_pool,
        *,
        page_tokens: int,
        dtype: str,
        identity: Identity,
        former_id: Callable[[], str | None],
        is_named: bool,
        computed_in: torch.dtype | None,
    ):
        """`computed_in`: the type of the model's computation, None if it is quantized. Raises Unsupported with the reason if the pool cannot
        be stored."""
        self.name, self.host_pool = str(name), host_pool
        # At its end, SGLang drops the pool's buffers without closing the backend, while a late save can still read them.
        self._allocations = list(vars(host_pool).values())
        self._rows = getattr(host_pool, "logical_page_size", None) or host_pool.page_size or 1
        rank = rank_of(config, name, host_pool)
        self.rank, self._parts = rank.index, [(0, rank.index)]
        addresses, self._sizes = self._pieces_of_page(0)
        self.page_bytes = sum(self._sizes)
        """Bytes of the part of this rank."""
        self._regions = _regions(host_pool) if options.share_memory else []
        self._geometry = self._linear(addresses)
        model = config.model_name or "model"
        pieces = hashlib.blake2b(repr(self._sizes).encode(), digest_size=4).hexdigest()
        fmt = kvkeep.KvLayout(
            model[-200:],
            [kvkeep.Group(page_tokens, self.page_bytes, ranks=rank.count, replicated=rank.replicated)],
            dtype=dtype,
            memory_layout=f"sglang-{self.name}-{type(host_pool).__name__}-{host_pool.layout}-{_layers(config, host_pool)}-{pieces}",
            hash_algorithm="sglang-sha256",
            tokens_per_block=page_tokens,
            tp=config.tp_size,
            pp=config.pp_size,
            cp=config.attn_cp_size,
        )
        # Each layout (memory layout, page size, pipeline stage) has its own namespace, so that it is not rejected.
        begin = options.namespace or f"sglang/{model[-120:]}"
        full = versions.name_for_release("sglang", f"{begin}/{self.name}/{fmt.fingerprint[:12]}")
        values = self._values(dtype, page_tokens, computed_in)
        self._value_layout = value_layout(self._runs(dtype))
        super().__init__(
            client,
            full,
            fmt,
            identity,
            options,
            self._regions,
            log,
            former_id=former_id,
            is_named=is_named,
            values=values,
        )

    def _values(self, dtype: str, page_tokens: int, computed_in: torch.dtype | None) -> Values | None:
        """Describes the pages for a comparison. None: they can contain scales, padding, or state that is not a function of the prompt."""
        pool = self.host_pool
        if (
            self.name != PoolName.KV.value
            or type(pool).__name__ not in _PLAIN_POOLS
            or pool.layout not in _PLAIN_LAYOUTS
        ):
            return None
        value_type = self._value_type(dtype)
        if value_type is None or has_draft_layers(pool):
            return None
        tolerance = tolerance_of(value_type, computed_in or value_type, quantized=computed_in is None)
        rows = len(self._sizes) * self._rows if pool.layout == "page_first" else 1
        return Values(value_type, tolerance, page_tokens, rows)

    def _value_type(self, dtype: str) -> torch.dtype | None:
        pool = self.host_pool
        # The 8-bit pages of MLA models contain their scales.
        value_type = _EIGHT_BITS.get(dtype) if isinstance(pool, MHATokenToKVPoolHost) else None
        return pool.dtype if pool.dtype.is_floating_point and pool.dtype.itemsize > 1 else value_type

    def _runs(self, dtype: str) -> list[Run]:
        """Returns the values of a page that must be finite."""
        pool = self.host_pool
        if type(pool).__name__ == "MambaPoolHost":
            types = [pool.temporal_dtype] * (pool.temporal_state_elem_size > 0) + [pool.conv_dtype] * len(pool.conv_buffer)
            offsets = itertools.accumulate(self._sizes, initial=0)
            return list(map(Run, offsets, self._sizes, types)) if len(types) == len(self._sizes) else []
        if type(pool).__name__ not in _PLAIN_POOLS or pool.layout not in (*_PLAIN_LAYOUTS, "page_head"):
            return []
        # AMD's GPUs differ in their 8-bit types, and a draft model can have its own.
        is_draft = self.name.startswith(PoolName.DRAFT.value) or has_draft_layers(pool)
        if pool.dtype.itemsize == 1 and (torch.version.hip or is_draft):
            return []
        return [Run(0, self.page_bytes, self._value_type(dtype))]

    @property
    def is_shared(self) -> bool:
        """The server reads and writes the pool itself."""
        return self._geometry is not None and self._geometry.is_shared

    def close(self) -> None:
        super().close()
        # The pool can be freed next, and other memory can get the same addresses.
        self._regions.clear()

    # Transfers.

    def get(self, keys: Sequence[bytes], host_indices: torch.Tensor, call: kvkeep.Call) -> list[bool]:
        """Loads pages and releases their leases. The content of a page with the result False is undefined, but nobody writes to it any more."""
        try:
            if (namespace := self.usable()) is None:
                return [False] * len(keys)
            buffers, blocks = self._buffers(host_indices, len(keys))
            lease = self.leases.over(keys)
            got = namespace.get_into(keys, buffers, blocks, parts=self._parts, lease=lease, call=call)
            self.settle(got)
            return [status == kvkeep.HIT for status in got.statuses]
        finally:
            self.give_back(keys)

    def put(
        self,
        keys: Sequence[bytes],
        host_indices: torch.Tensor,
        parent: bytes | None,
        position: int,
        durability: str,
        call: kvkeep.Call,
    ) -> tuple[list[bool], Failure | None]:
        """Saves pages, and returns which of them are stored. `position`: that of the first one in its prefix."""
        memory = self._buffers(host_indices, len(keys))
        return self._put(keys, memory, lambda n: self._block(keys[n], host_indices, n), parent, position, durability, call)

    def put_copies(
        self,
        keys: Sequence[bytes],
        copies: Sequence[bytearray],
        parent: bytes | None,
        position: int,
        durability: str,
        call: kvkeep.Call,
    ) -> Failure | None:
        """As `put`, for copies of the pieces that `addresses_of` has named."""

        def block(n: int) -> Block:
            return Block(keys[n], self.rank, [piece_of(copies[n])])

        return self._put(keys, (copies,), block, parent, position, durability, call)[1]

    def _put(
        self,
        keys: Sequence[bytes],
        memory: tuple,
        block: Callable[[int], Block],
        parent: bytes | None,
        position: int,
        durability: str,
        call: kvkeep.Call,
    ) -> tuple[list[bool], Failure | None]:
        if (namespace := self.usable()) is None:
            return [False] * len(keys), Failure.of_unusable(range(len(keys)), self)
        put = functools.partial(
            namespace.put_from,
            keys,
            *memory,
            parts=self._parts,
            parent=parent,
            first_block=position,
            durability=durability,
            values=self._value_layout,
            call=call,
        )
        stored, outcomes = put_all(put)
        self.not_finite.after(stored)
        if self.checks is not None:
            present = [n for n, outcome in enumerate(outcomes) if outcome == kvkeep.ALREADY_PRESENT]
            # Later tokens depend more on the model's settings.
            last = [block(n) for n in present[-self.checks.blocks_needed :]]
            self.checks.compare(namespace, last, call)
        kept = [outcome in (kvkeep.STORED, kvkeep.ALREADY_PRESENT) for outcome in outcomes]
        return kept, Failure.of_put(stored, outcomes)

    # Memory of the pages.

    def addresses_of(self, host_indices: torch.Tensor, count: int) -> Iterator[tuple[Sequence[int], Sequence[int]]]:
        """Yields the addresses and sizes of the pieces of each page."""
        addresses, sizes = self._pieces(host_indices.detach().to(device="cpu", dtype=torch.int64))
        if len(addresses) != count * len(self._sizes) or sizes != self._sizes * count:
            raise ValueError(f"the pages of pool {self.name} have another shape than before")
        each = len(self._sizes)
        return ((array("Q", addresses[n * each : (n + 1) * each]), self._sizes) for n in range(count))

    def _block(self, key: bytes, host_indices: torch.Tensor, n: int) -> Block:
        addresses, sizes = self._pieces(host_indices[n * self._rows : (n + 1) * self._rows].cpu())
        return Block(key, self._parts[0][1], list(zip(addresses, sizes)))

    def _pieces_of_page(self, page: int) -> tuple[list[int], list[int]]:
        """Returns the addresses and sizes of the pieces of a page, in SGLang's order."""
        return self._pieces(torch.arange(page * self._rows, (page + 1) * self._rows))

    def _pieces(self, host_indices: torch.Tensor) -> tuple[list[int], list[int]]:
        try:
            addresses, sizes = self.host_pool.get_page_buffer_meta(host_indices)
        except (NotImplementedError, ValueError, AttributeError) as e:
            raise Unsupported(f"pool {self.name} has no memory that can be stored as it is: {e}") from e
        return list(addresses), [int(size) for size in sizes]

    def _linear(self, first: list[int]) -> kvkeep.Geometry | None:
        """Returns the geometry of pages with a constant distance, as in all layouts of SGLang 0.5. None: ask for the addresses of every page."""
        pages = int(self.host_pool.size) // self._rows
        if pages < 2:
            return None
        strides = [b - a for a, b in zip(first, self._pieces_of_page(1)[0], strict=True)]
        for page in (pages // 2, pages - 1):
            addresses, sizes = self._pieces_of_page(page)
            expected = [address + page * stride for address, stride in zip(first, strides)]
            if addresses != expected or sizes != self._sizes:
                return None
        if min(strides) <= 0:
            return None
        # Each slice covers the memory of its piece in all pages, because pieces can be in different allocations.
        areas = [
            (kvkeep.MemorySlice((address, (pages - 1) * stride + size), 0, size), stride)
            for address, size, stride in zip(first, self._sizes, strides)
        ]
        return kvkeep.Geometry(areas, pages)

    def _buffers(self, host_indices: torch.Tensor, count: int):
        """Returns the arguments `buffers` and `blocks` of `get_into` and `put_from`."""
        if host_indices.numel() != count * self._rows:
            raise ValueError(f"{count} pages of {self._rows} rows, but {host_indices.numel()} indices")
        host_indices = host_indices.detach().to(device="cpu", dtype=torch.int64)
        rows = host_indices.reshape(count, self._rows)[:, 0]
        if self._geometry is not None and not torch.any(rows % self._rows):
            return self._geometry, (rows // self._rows).contiguous().numpy()
        return [_place(addresses, sizes) for addresses, sizes in self.addresses_of(host_indices, count)], None


def has_draft_layers(host_pool) -> bool:
    """Returns whether the pages of the model also contain the layers of a draft model."""
    layers = getattr(host_pool, "layer_num", 0)
    return layers > (getattr(host_pool, "target_layer_num", None) or layers)


def _place(addresses: list[int], sizes: list[int]) -> kvkeep.MemorySlice:
    pieces = [kvkeep.MemorySlice((address, size)) for address, size in zip(addresses, sizes)]
    whole = pieces[0]
    for piece in pieces[1:]:
        whole = whole + piece
    return whole


def _layers(config: HiCacheStorageConfig, host_pool) -> str:
    """Returns the layers of the model in this pool. Pools of recurrent state do not report them, so the name also has the pipeline stage."""
    first, end = (getattr(host_pool, name, None) or 0 for name in ("start_layer", "end_layer"))
    return f"L{first}-{end}-stage{config.pp_rank}of{config.pp_size}"


def _regions(host_pool) -> list[kvkeep.Region]:
    """Returns regions of the files that SGLang allocated with `"allocator": "shm"`."""
    allocator = getattr(host_pool, "allocator", None)
    regions = []
    for fd, mapping in zip(getattr(allocator, "fds", ()), getattr(allocator, "mms", ())):
        try:
            address = ctypes.addressof(ctypes.c_char.from_buffer(mapping))
            regions.append(kvkeep.Region.from_fd(fd, 0, len(mapping), also_at=address))
        except (OSError, ValueError, kvkeep.Error) as e:
            log.warning("kvkeep: a host pool goes through the socket, because its file cannot be shared: %s", e)
    return regions


def key_of(page_hash: str) -> bytes:
    """Returns the hash of the page, or a digest of it if it is not a SHA-256."""
    if len(page_hash) == 2 * KEY_BYTES:
        try:
            return bytes.fromhex(page_hash)
        except ValueError:
            pass
    return hashlib.blake2b(page_hash.encode(), digest_size=KEY_BYTES, person=b"kvkeep-sglang").digest()
