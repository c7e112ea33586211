"""PyTorch's side of a GPU, and transfers between its tensors and a server."""

import contextlib
import importlib
import logging
import os
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Self

import torch

import kvkeep

from .job import GIB, MIB, TEST_DRIVER, CheckError, Skipped, scaled, wait_until

if TEST_DRIVER:
    # This module of the tests lets memory of the processor pass for that of a GPU.
    importlib.import_module("fake_gpu")

DEVICE = scaled("cuda", "cpu")
TOKENS = 16
BLOCK_BYTES = 2 * MIB
"""The KV cache of `TOKENS` in a model with 8 billion parameters."""
TRIES = scaled(4, 2)


def require_cuda() -> None:
    if not TEST_DRIVER and (torch.version.hip or not torch.cuda.is_available()):
        raise Skipped(f"PyTorch {torch.__version__} cannot use a GPU with CUDA")


def use_gpu(number: int = 0) -> None:
    require_cuda()
    if not TEST_DRIVER:
        torch.cuda.set_device(number)


def seconds(work: Callable[[], object]) -> float:
    """Returns how long `work` and the GPU need."""
    synchronize = scaled(torch.cuda.synchronize, lambda: None)
    synchronize()
    began = time.perf_counter()
    work()
    synchronize()
    return time.perf_counter() - began


def median_seconds(work: Callable[[], object], tries: int = TRIES) -> float:
    work()
    return statistics.median(seconds(work) for _ in range(tries))


def random_blocks(count: int) -> torch.Tensor:
    return torch.randint(0, 256, (count, BLOCK_BYTES), dtype=torch.uint8, device=DEVICE)


def random_keys(count: int) -> list[bytes]:
    return [os.urandom(32) for _ in range(count)]


def compare(expected: torch.Tensor, found: torch.Tensor) -> None:
    if wrong := int((expected != found).flatten(1).any(dim=1).sum()):
        raise CheckError(f"WRONG BYTES in {wrong} of {len(expected)} blocks")


def link_speeds() -> tuple[float, float]:
    """Returns the speed of copies to the GPU and from it, in bytes per second."""
    size = scaled(GIB, MIB)
    there = torch.randint(0, 256, (size,), dtype=torch.uint8, device=DEVICE)
    here = torch.empty(size, dtype=torch.uint8, pin_memory=not TEST_DRIVER)
    from_gpu = size / median_seconds(lambda: here.copy_(there, non_blocking=True))
    return size / median_seconds(lambda: there.copy_(here, non_blocking=True)), from_gpu


class _Warnings(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())


@contextlib.contextmanager
def without_fallbacks() -> Iterator[None]:
    """Fails if the SDK warns, which is all that it does when it replaces a call of the driver with a slower one."""
    warnings = _Warnings()
    logging.getLogger("kvkeep").addHandler(warnings)
    try:
        yield
    finally:
        logging.getLogger("kvkeep").removeHandler(warnings)
    if warnings.messages:
        raise CheckError("; ".join(warnings.messages))


class Store:
    """One GPU's connection to a server."""

    def __init__(
        self,
        endpoint: str,
        block_bytes: int = BLOCK_BYTES,
        *,
        number: int = 0,
        chunk_bytes: int = 16 * MIB,
        is_direct: bool = True,
    ) -> None:
        self._endpoint = endpoint
        self._is_direct = is_direct
        with without_fallbacks():
            self.gpu = kvkeep.Gpu(
                number, staging_bytes=16 * chunk_bytes, chunk_bytes=chunk_bytes, direct_copies=is_direct
            )
        groups = [kvkeep.Group(TOKENS, block_bytes)]
        self._layout = kvkeep.KvLayout(
            "check", groups, dtype="random", memory_layout="random", hash_algorithm="random", tokens_per_block=TOKENS
        )
        self.namespace = self.connect(liveness_timeout=10)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.namespace.close()

    def connect(self, liveness_timeout: float) -> kvkeep.Namespace:
        client = kvkeep.Client(self._endpoint, deadline=60, liveness_timeout=liveness_timeout)
        namespace = client.namespace("check", self._layout, "random")
        if not namespace.ready(30):
            raise CheckError(namespace.describe()["text"])
        return namespace

    def lock(self, arena_bytes: int) -> None:
        """Page-locks the whole arena."""
        client = kvkeep.Client(self._endpoint)

        def is_locked() -> bool:
            with without_fallbacks():
                return self.gpu.pin(client) and self.gpu.pinned_bytes >= arena_bytes

        if self._is_direct:
            wait_until(is_locked, f"all {arena_bytes} bytes of the arena are locked", 60)

    @contextlib.contextmanager
    def unmixed(self, *, is_staged: bool = False) -> Iterator[None]:
        """Surrounds every timing, and fails unless all of its copies were of the expected kind.

        `is_staged`: even if this GPU can copy directly.
        """
        direct = self.gpu.direct_bytes
        staged = self.gpu.staged_bytes
        yield
        direct = self.gpu.direct_bytes - direct
        staged = self.gpu.staged_bytes - staged
        if direct if is_staged or not self._is_direct else staged:
            raise CheckError(f"{direct} bytes were copied directly and {staged} staged, so the time is not reported")

    def call(self) -> kvkeep.Call:
        return kvkeep.Call(order=self.order())

    def order(self) -> kvkeep.GpuOrder:
        return self.gpu.order(torch.cuda.current_stream().cuda_stream)

    def wait_for(self, keys: list[bytes]) -> None:
        wait_until(lambda: self.namespace.lookup(keys).prefix_blocks == len(keys), "the server has its blocks again")


class Pool:
    """Blocks in the memory of a GPU."""

    def __init__(self, store: Store, tensors: Sequence[torch.Tensor], *, is_scattered: bool = False) -> None:
        """Each of `tensors` holds a piece of every block, and its first dimension is that of the blocks.

        `is_scattered`: transfers take the blocks in a random order, as after an engine has served many requests.
        """
        self._store = store
        self._tensors = tensors
        self.nbytes = sum(tensor.nbytes for tensor in tensors)
        count = len(tensors[0])
        self.ids: list[int] = torch.randperm(count).tolist() if is_scattered else list(range(count))
        self.geometry = kvkeep.Geometry([self._area(tensor) for tensor in tensors], count)

    def _area(self, tensor: torch.Tensor) -> tuple[kvkeep.MemorySlice, int]:
        region = self._store.gpu.region(tensor.data_ptr(), tensor.nbytes)
        if tensor.is_contiguous():
            return region.slice(0, tensor[0].nbytes), tensor[0].nbytes
        _, layers, page = tensor.shape
        return region.slice(0, page, stride=tensor.stride(1), count=layers), page

    def save(self, keys: list[bytes], *, is_durable: bool = False) -> None:
        put = self._store.namespace.put_from(
            keys,
            self.geometry,
            self.ids[: len(keys)],
            durability="durable" if is_durable else "cached",
            call=self._store.call(),
        )
        if not put.all_kept:
            raise CheckError(f"only {put.kept} of {len(keys)} blocks were stored: {put.error}")

    def load(self, keys: list[bytes], first: int = 0) -> kvkeep.GetResult:
        ids = self.ids[first : first + len(keys)]
        got = self._store.namespace.get_into(keys, self.geometry, ids, call=self._store.call())
        if not got.all_hit:
            raise CheckError(f"only {got.hits} of {len(keys)} blocks were loaded: {got.reason}")
        return got

    def submit_load(self, keys: list[bytes], order: kvkeep.GpuOrder | None = None) -> None:
        call = kvkeep.Call(order=order or self._store.order())
        self._store.namespace.submit_get(keys, self.geometry, self.ids[: len(keys)], call=call)

    def submit_save(self, keys: list[bytes]) -> None:
        self._store.namespace.submit_put(keys, self.geometry, self.ids[: len(keys)], call=self._store.call())

    def clear(self) -> None:
        for tensor in self._tensors:
            tensor.zero_()
