"""The step `locking`, which measures what page-locking an arena costs, and how much it delays a model."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from .device import Pool, Store, compare, random_blocks, random_keys, seconds, use_gpu
from .inference import step_times
from .job import GIB, row, scaled, trial, wait_until
from .model import Decoder
from .programs import Server, probe
from .rank import Rank, Worker


class _Bench:
    """Runs work on another thread, either alone or beside the steps of a model."""

    def __init__(self) -> None:
        self._decoder = Decoder()
        self._undisturbed = [seconds(self._decoder.step) for _ in range(scaled(200, 5))]
        row(
            "Page-locking",
            what="nothing",
            arena=None,
            time=None,
            seconds_per_GB=None,
            **self._columns(self._undisturbed),
        )

    def _columns(self, steps: list[float]) -> dict[str, object]:
        return step_times(steps, self._undisturbed) if steps else {}

    def measure(self, what: str, size: int, work: Callable[[], float], before_step: Callable[[], None] | None) -> None:
        """`work` returns its seconds. Without `before_step`, the model idles."""
        steps: list[float] = []
        with ThreadPoolExecutor(1) as thread:
            if before_step:
                before_step()
            running = thread.submit(work)
            while before_step and not (steps and running.done()):
                before_step()
                steps.append(seconds(self._decoder.step))
            took = running.result()
        costs = {
            "arena": f"{size / GIB:.2f} GiB",
            "time": f"{took:.2f} s",
            "seconds_per_GB": round(took / size * 1e9, 3),
        }
        row("Page-locking", what=what, **costs, **self._columns(steps))


def locking() -> None:
    use_gpu()
    bench = _Bench()
    for name, has_steps in (("idle", False), ("beside the model", True)):
        with trial(name), Server() as server, Store(server.endpoint) as store:
            _lock_and_unlock(bench, name, server, store, has_steps)
    with trial("another process"), Server() as server, Rank(probe()["gpus"][-1]["number"]) as other:
        size = server.arena_bytes()
        other.submit(Worker.connect, server.endpoint, size, 1).result()

        def lock() -> float:
            span = other.submit(Worker.lock, 0).result()
            return span.ended - span.began

        # Its server knows of no steps, as when an engine starts beside one with another server.
        bench.measure(f"another process locks for GPU {other.number}, without pauses", size, lock, lambda: None)


def _lock_and_unlock(bench: _Bench, name: str, server: Server, store: Store, has_steps: bool) -> None:
    size = server.arena_bytes()
    before_step = store.gpu.note_step if has_steps else None

    def lock() -> float:
        began = time.perf_counter()
        store.lock(size)
        return time.perf_counter() - began

    def unlock() -> float:
        began = time.perf_counter()
        server.lose_memory()
        wait_until(lambda: not store.gpu.pinned_bytes, "the killed server's arena is unlocked")
        return time.perf_counter() - began

    bench.measure(f"lock, {name}", size, lock, before_step)
    if has_steps:
        _round_trip(store)
    bench.measure(f"unlock after a kill, {name}", size, unlock, before_step)


def _round_trip(store: Store) -> None:
    expected = random_blocks(scaled(128, 4))
    memory = expected.clone()
    pool = Pool(store, [memory])
    keys = random_keys(len(memory))
    with store.unmixed():
        pool.save(keys)
        pool.clear()
        pool.load(keys)
    compare(expected, memory)
