"""Compares KVKeep with the file stores of vLLM, SGLang and LMCache under a mixed load on full tiers. It needs a memory cgroup.

    PROFILE=release ops/dev/run --script bench/engines/bench_interfaces.py [--only LMCache] [--pairs N]

Each store has default settings, 5 GiB of disk and a cgroup with 1 GiB of memory, which includes its server and its page cache. One
client calls it as the engine does, with prompts of 32 blocks of 2 MiB. Every fifth request stores a new prompt, and the others look up
and load a random one of the newest 3 GiB. A prompt with a miss is stored again, which takes time and counts no bytes.

The stores are filled once, and then take turns with the same requests. A turn begins with untimed requests, so that writes are pending
when the clock starts. Timed loads check a mark in every 64 KiB, and further loads compare all bytes. KVKeep evicts from its disk while
the clock runs, whereas the oldest files of the others are deleted for them between the turns.
"""

import contextlib
import gc
import logging
import multiprocessing
import os
import random
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path

import memory_limit
import torch
from harness import Server, wait_until
from pairs import OURS, Results, folder_on_disk, in_turn, parse_flags
from storage_interfaces import BLOCK_BYTES, Interface, L2Adapter, SglangStorage, VllmTier

# The fastest store of each engine that can hold more than its memory. SGLang's `file` is slower than `fast_file`.
CASES: dict[str, tuple[Callable[[int], Interface], str]] = {
    "vLLM": (VllmTier, "fs"),
    "SGLang": (SglangStorage, "fast_file"),
    "LMCache": (L2Adapter, "fs_native"),
}
BLOCKS = 32
QUICK_BLOCKS = 2
# Sizes in prompts. KVKeep's fill exceeds its disk even when compressed, so that it evicts from the first turn on.
MEMORY = 16
WORKING_SET = 48
DISK = 80
FILL = 120
# Requests.
STORE_EVERY = 5
WARM_UP = 60
LEAD_IN = 15
TIMED = 60
COMPARED = 2
COUNTERS = ("put_parts", "put_refused_parts", "write_behind_dropped", "evicted_parts")
HEAP_BYTES = 256 << 20
"""The part of KVKeep's memory that is not its DRAM tier: heap, index and the client's buffers."""


class Load:
    """The sequence of requests, which is the same for every store."""

    def __init__(self, interface: Interface) -> None:
        self._interface = interface
        self._random = random.Random(1)
        self._prompts = 0

    def store_new(self) -> int:
        self._prompts += 1
        return self._store(self._prompts)

    def _store(self, prompt: int) -> int:
        self._interface.mark(prompt)
        return self._interface.count if self._interface.store(prompt) else 0

    def _load(self, compare_all: bool = False) -> int:
        interface = self._interface
        prompt = self._prompts - self._random.randrange(WORKING_SET)
        interface.clear(compare_all)
        hits = interface.load(prompt)
        assert interface.holds(prompt, hits, compare_all), f"prompt {prompt} was loaded with wrong bytes"
        if hits < interface.count:
            self._store(prompt)
        return hits

    def run(self, requests: int) -> dict[str, float]:
        stores = requests // STORE_EVERY
        began = time.perf_counter()
        storing = 0.0
        stored = 0
        loaded = 0
        for _ in range(stores):
            before = time.perf_counter()
            stored += self.store_new()
            storing += time.perf_counter() - before
            loaded += sum(self._load() for _ in range(STORE_EVERY - 1))
        seconds = time.perf_counter() - began
        block_gb = BLOCK_BYTES / 1e9
        return {
            "gb_per_s": (stored + loaded) * block_gb / seconds,
            "store_gb_per_s": stored * block_gb / storing,
            "load_gb_per_s": loaded * block_gb / (seconds - storing),
            "miss_percent": 100 - 100 * loaded / ((requests - stores) * self._interface.count),
        }

    def turn(self) -> dict[str, float]:
        self.run(LEAD_IN)
        figures = self.run(TIMED)
        for _ in range(COMPARED):
            self._load(compare_all=True)
        return figures


def memory_bytes(blocks: int) -> int:
    return max(MEMORY * blocks * BLOCK_BYTES, HEAP_BYTES + (64 << 20))


@contextlib.contextmanager
def started(store: str, blocks: int) -> Iterator[tuple[str, Callable[[], object]]]:
    """Returns the place of an empty store, and a function that finishes its writes."""
    disk_bytes = DISK * blocks * BLOCK_BYTES
    with folder_on_disk() as folder:
        if store != OURS:
            yield folder, lambda: trim(Path(folder), disk_bytes)
            return
        with Server(Path(folder, "data"), dram=str(memory_bytes(blocks) - HEAP_BYTES), nvme=str(disk_bytes)) as server:

            def is_written() -> bool:
                return bool(server.metrics()["kvkeep_dirty_bytes"] == 0)

            yield server.start().endpoint, lambda: wait_until(is_written, 120, "the blocks are written", 0.02)
            counts = (f"{name} {server.total(f'kvkeep_{name}_total'):.0f}" for name in COUNTERS)
            print("  KVKeep's server:", ", ".join(counts), flush=True)


def trim(folder: Path, disk_bytes: int) -> None:
    files = [(file.stat(), file) for file in folder.rglob("*") if file.is_file()]
    blocks = sorted((stat.st_mtime_ns, file) for stat, file in files if stat.st_size >= BLOCK_BYTES)
    for _, file in blocks[: -(disk_bytes // BLOCK_BYTES)]:
        file.unlink()
    os.sync()


def take_turns(kind: Callable[[int], Interface], store: str, blocks: int, group: Path, parent: Connection) -> None:
    # The engine's own memory is allocated outside of the limit.
    interface = kind(blocks)
    interface.clear(whole=True)
    memory_limit.join(group, os.getpid())
    with started(store, blocks) as (place, settle), contextlib.closing(interface):
        interface.open(store, place)
        load = Load(interface)
        for prompt in range(FILL if store == OURS else WORKING_SET):
            load.store_new()
            # KVKeep does not write what exceeds its queue, so a fill at full speed would leave its disk partly empty.
            if store == OURS and prompt % 3 == 2:
                settle()
        figures = load.run(WARM_UP)
        while True:
            settle()
            parent.send(figures)
            if not parent.recv():
                return
            figures = load.turn()


@contextlib.contextmanager
def filled(
    kind: Callable[[int], Interface], store: str, blocks: int, group: Path
) -> Iterator[Callable[[], dict[str, float]]]:
    """Fills a store from a process of its own, and returns a function that measures one turn."""
    ours, theirs = multiprocessing.Pipe()
    client = multiprocessing.get_context("fork").Process(target=take_turns, args=(kind, store, blocks, group, theirs))
    client.start()
    theirs.close()

    def answer() -> dict[str, float]:
        try:
            return dict(ours.recv())
        except EOFError:
            client.join()
            raise SystemExit(f"the client of {store} has ended with {client.exitcode} (-9: out of memory)") from None

    def turn() -> dict[str, float]:
        ours.send(True)
        return answer()

    try:
        answer()
        yield turn
    finally:
        with contextlib.suppress(OSError):
            ours.send(False)
        client.join()


def main() -> None:
    flags = parse_flags(__doc__, CASES)
    torch.set_num_threads(1)
    # Each adapter logs its start, and warns that it has no engine.
    logging.disable(logging.WARNING)
    # A garbage collection in a fork would copy all imported modules.
    gc.freeze()
    results = Results(flags.json)
    blocks = QUICK_BLOCKS if flags.quick else BLOCKS
    for case in flags.only:
        kind, peer = CASES[case]
        stores = [OURS] if flags.alone else [OURS, peer]
        with memory_limit.limited_groups(len(stores), memory_bytes(blocks)) as groups, contextlib.ExitStack() as stack:
            turns = {
                store: stack.enter_context(filled(kind, store, blocks, group))
                for store, group in zip(stores, groups, strict=True)
            }
            for pair in range(flags.pairs):
                for store in in_turn(stores, pair):
                    results.add(case, store, turns[store]())
        results.print_ratios(case, "gb_per_s")


if __name__ == "__main__":
    main()
