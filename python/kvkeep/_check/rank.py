"""A process for one GPU, as an engine has for each of its ranks."""

import logging
import multiprocessing
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple, Self, TypeVar

import torch

from .device import BLOCK_BYTES, Pool, Store, compare, random_blocks, random_keys, seconds, use_gpu
from .job import TEST_DRIVER, scaled

T = TypeVar("T")
SETS = 4
"""Each rank stores its blocks this often, so that loads do not come from the processors' caches."""
_LOADS = scaled(4, 1) * SETS
_START_SECONDS = 0.2
"""Time for an order to reach all ranks."""


class Span(NamedTuple):
    """Something that a rank has done. All processes share the monotonic clock."""

    began: float
    ended: float
    size: int

    @property
    def speed(self) -> float:
        return self.size / (self.ended - self.began)


def together(spans: Sequence[Span]) -> Span:
    return Span(min(s.began for s in spans), max(s.ended for s in spans), sum(s.size for s in spans))


class Worker:
    """Lives in the rank's process."""

    def __init__(self, number: int) -> None:
        logging.basicConfig(format=f"%(asctime)s %(levelname)s GPU {number}: %(message)s")
        use_gpu(number)
        # Blocks of another rank must not pass for the right ones.
        torch.manual_seed(number)
        self._number = number

    def numa_node(self) -> str:
        if TEST_DRIVER:
            return "unknown"
        try:
            gpu = torch.cuda.get_device_properties(self._number)
            address = f"{gpu.pci_domain_id:04x}:{gpu.pci_bus_id:02x}:{gpu.pci_device_id:02x}.0"
            return Path("/sys/bus/pci/devices", address, "numa_node").read_text().strip().replace("-1", "unknown")
        except (AttributeError, OSError):
            return "unknown"

    def connect(self, endpoint: str, arena_bytes: int, blocks: int) -> None:
        self._arena_bytes = arena_bytes
        self._store = Store(endpoint, number=self._number)
        self._expected = random_blocks(blocks)
        self._memory = self._expected.clone()
        self._pool = Pool(self._store, [self._memory], is_scattered=True)
        self._sets = [random_keys(blocks) for _ in range(SETS)]

    def close(self) -> None:
        self._store.namespace.close()
        del self._pool, self._store

    def _span(self, work: Callable[[], object], size: int, at: float) -> Span:
        time.sleep(max(0, at - time.monotonic()))
        with self._store.unmixed():
            began = time.monotonic()
            return Span(began, began + seconds(work), size)

    def lock(self, at: float) -> Span:
        return self._span(lambda: self._store.lock(self._arena_bytes), self._arena_bytes, at)

    def save(self, at: float) -> Span:
        def save_all() -> None:
            for keys in self._sets:
                self._pool.save(keys)

        return self._span(save_all, SETS * len(self._expected) * BLOCK_BYTES, at)

    def load(self, at: float) -> Span:
        self._pool.clear()
        span = self._span(
            lambda: [self._pool.load(self._sets[n % SETS]) for n in range(_LOADS)], _LOADS * self._pool.nbytes, at
        )
        compare(self._expected, self._memory)
        return span


_workers: dict[int, Worker] = {}


def _call(number: int, method: Callable[..., T], arguments: tuple[object, ...]) -> T:
    if number not in _workers:
        _workers[number] = Worker(number)
    return method(_workers[number], *arguments)


class Rank:
    """Calls the methods of a `Worker` in its process."""

    def __init__(self, number: int) -> None:
        self.number = number
        self._process = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.shutdown()

    def submit(self, method: Callable[..., T], *arguments: object) -> Future[T]:
        return self._process.submit(_call, self.number, method, arguments)


def on_all(ranks: Sequence[Rank], method: Callable[..., T], *arguments: object) -> list[T]:
    running = [rank.submit(method, *arguments) for rank in ranks]
    return [each.result() for each in running]


def at_once(ranks: Sequence[Rank], method: Callable[[Worker, float], Span]) -> list[Span]:
    return on_all(ranks, method, time.monotonic() + _START_SECONDS)
