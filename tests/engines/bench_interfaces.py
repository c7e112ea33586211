"""Compares KVKeep with other stores at the storage interfaces of LMCache, vLLM and SGLang. It needs redis-server, and takes 10 minutes.

    PROFILE=release tests/run --script tests/engines/bench_interfaces.py [--rounds N] [--mooncake VENV] [WORD ...]      the cases with all these words in their names

In each round, every store starts empty with its default settings, in random order. It stores six batches and then loads them, of which
the first is a warm-up. For a load from disk, the store is restarted without its memory or page cache, and the time includes the lookup.
Every loaded byte is compared. The result is the median, over the rounds, of KVKeep's speed relative to that of the fastest other store.
KVKeep's server has 8 GiB of DRAM, and is not used before it has prepared its memory (`dram.ready_bytes`).

LMCache's wheel lacks its extension for Mooncake, so `--mooncake` calls Mooncake's own binding with LMCache's objects, and with a segment
in the same process.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import mmap
import os
import random
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import kvkeep
import torch
from harness import Server, free_port, wait_until
from storage_interfaces import Interface, L2Adapter, SglangStorage, VllmTier, fill_with_values, hashes

KIB, MIB = 1 << 10, 1 << 20
BATCHES = range(6)
DRAM_BYTES, READY_BYTES, MOONCAKE_BYTES = 8 << 30, 1 << 30, 2 << 30


class Regions(Interface):
    """The SDK itself, with memory that it has allocated and sealed, or with a file that its owner could truncate."""

    def __init__(self, part_bytes: int, count: int, file: Path):
        self._part_bytes, self._count, self._file = part_bytes, count, file

    def open(self, store: str, place: str) -> None:
        size = 2 * self._count * self._part_bytes
        if store == "KVKeep":
            with self._file.open("w+b") as opened:
                opened.truncate(size)
                region, memory = kvkeep.Region.open(self._file), mmap.mmap(opened.fileno(), 0)
        else:
            region = memory = kvkeep.Region(size)
        self.source, self.target = torch.frombuffer(memory, dtype=torch.uint8).chunk(2)
        fill_with_values(self.source)
        self._geometry = kvkeep.Geometry([(region.slice(0, self._part_bytes), self._part_bytes)], 2 * self._count)
        names = {"dtype": "bfloat16", "memory_layout": "bench", "hash_algorithm": "sha256"}
        layout = kvkeep.KvLayout("bench", [kvkeep.Group(16, self._part_bytes)], tokens_per_block=16, **names)
        self._namespace = kvkeep.Client(place).namespace("bench", layout, weights_id="weights 1")
        assert self._namespace.ready(60)

    def store(self, batch: int) -> None:
        stored = self._namespace.put_from(hashes(batch, self._count), self._geometry, range(self._count))
        assert stored.kept == self._count

    def look_up(self, batch: int) -> None:
        assert self._namespace.lookup(hashes(batch, self._count)).prefix_blocks == self._count

    def load(self, batch: int) -> None:
        blocks = range(self._count, 2 * self._count)
        assert self._namespace.get_into(hashes(batch, self._count), self._geometry, blocks).hits == self._count

    def close(self) -> None:
        self._namespace.close()


class Mooncake(Interface):
    """Mooncake's binding, with the objects of LMCache."""

    def __init__(self, objects: L2Adapter):
        self.source, self.target, self._objects = objects.source, objects.target, objects.objects
        self._sizes = [each.get_size() for each in self._objects[0]]

    def open(self, store: str, place: str) -> None:
        from mooncake.store import MooncakeDistributedStore

        self._store = MooncakeDistributedStore()
        address = f"127.0.0.1:{free_port()}"
        assert (
            self._store.setup(address, "P2PHANDSHAKE", MOONCAKE_BYTES, 64 * MIB, "tcp", "", f"127.0.0.1:{place}") == 0
        )
        assert self._store.register_buffer(self.source.data_ptr(), 2 * self.source.numel()) == 0

    def _arguments(self, batch: int, half: int) -> tuple[list[str], list[int], list[int]]:
        keys = [key.hex() for key in hashes(batch, len(self._sizes))]
        return keys, [each.data_ptr for each in self._objects[half]], self._sizes

    def store(self, batch: int) -> None:
        assert not any(self._store.batch_put_from(*self._arguments(batch, 0)))

    def look_up(self, batch: int) -> None:
        assert set(self._store.batch_is_exist(self._arguments(batch, 0)[0])) == {1}

    def load(self, batch: int) -> None:
        assert self._store.batch_get_into(*self._arguments(batch, 1)) == self._sizes

    def close(self) -> None:
        self._store.close()


@contextlib.contextmanager
def started(store: str, folder: Path) -> Iterator[tuple[str | int, Callable[[], None]]]:
    """Starts a store. Returns its place, and a function that leaves its data only on the disk."""
    if store in ("KVKeep", "sealed"):
        server = Server(folder / "kvkeep", dram=str(DRAM_BYTES), nvme="8GiB")

        def prepared_bytes() -> int:
            return sum(file.stat().st_blocks * 512 for file in server.arena.rglob("*"))

        def start() -> None:
            server.start()
            wait_until(lambda: prepared_bytes() >= READY_BYTES, 60, "the server has prepared its memory")

        def restart() -> None:
            server.stop()
            server.lose_power()
            # Otherwise it loads the blocks into DRAM by itself.
            (folder / "cold.toml").write_text("[nvme]\nwarm_bytes_per_s = 0\n")
            server.environment["KVKEEP_CONFIG"] = str(folder / "cold.toml")
            start()

        try:
            start()
            yield server.endpoint, restart
        finally:
            server.kill()
            server.close()
    elif store in ("resp", "Mooncake"):
        port = free_port()
        with subprocess.Popen(
            server_command(store, port), cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT
        ) as process:
            try:
                wait_until(lambda: is_listening(port), 30, f"{store} listens")
                yield port, lambda: None
            finally:
                process.kill()
    else:
        yield str(folder), lambda: drop_page_cache(folder)


def server_command(store: str, port: int) -> list[str]:
    if store == "resp":
        return ["redis-server", "--bind", "127.0.0.1", "--port", str(port)]
    import mooncake

    metrics = ["--metrics_host=127.0.0.1", f"--metrics_port={free_port()}"]
    master = Path(mooncake.__file__).with_name("mooncake_master")
    return [str(master), "--rpc_address=127.0.0.1", f"--rpc_port={port}", *metrics]


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def drop_page_cache(folder: Path) -> None:
    os.sync()
    for file in filter(Path.is_file, folder.rglob("*")):
        with file.open("rb") as opened:
            os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def seconds_of(call: Callable[[int], None], batch: int) -> float:
    began = time.perf_counter()
    call(batch)
    return time.perf_counter() - began


def measure(interface: Interface, store: str, from_disk: bool, folder: Path) -> dict[str, float]:
    """Returns the GB/s of one store."""
    with started(store, folder) as (place, leave_on_disk):
        interface.open(store, place)
        seconds = {"store": [seconds_of(interface.store, batch) for batch in BATCHES], "load": []}
        if from_disk:
            del seconds["store"]
            interface.close()
            leave_on_disk()
            interface.open(store, place)
        for batch in BATCHES:
            interface.clear()
            lookup = seconds_of(interface.look_up, batch)
            seconds["load"].append(seconds_of(interface.load, batch) + (lookup if from_disk else 0))
            interface.release(batch)
            assert interface.is_loaded(), f"{store} has loaded wrong bytes"
        interface.close()
    return {what: interface.source.numel() / statistics.mean(times[1:]) / 1e9 for what, times in seconds.items()}


def compare(name: str, interface: Interface, peers: list[str], rounds: int, root: Path) -> None:
    stores, results, order = ["KVKeep", *peers], [], random.Random(name)
    for _ in range(rounds):
        results.append({})
        for store in order.sample(stores, len(stores)):
            with tempfile.TemporaryDirectory(dir=root) as folder:
                called = Mooncake(interface) if store == "Mooncake" else interface
                results[-1][store] = measure(called, store, name.endswith("disk"), Path(folder))
            # The next store must not pay for the writes of this one.
            os.sync()
    for what in results[0]["KVKeep"]:
        speeds = {store: [result[store][what] for result in results] for store in stores}
        medians = {store: statistics.median(speeds[store]) for store in stores}
        fastest = max(peers, key=medians.get)
        ratios = sorted(ours / theirs for ours, theirs in zip(speeds["KVKeep"], speeds[fastest], strict=True))
        each = ", ".join(f"{store} {speed:.2f}" for store, speed in medians.items())
        print(f"| {name} | {what} | {statistics.median(ratios):.2f} | {ratios[0]:.2f} to {ratios[-1]:.2f} | {each} |")


def cases(shared_file: Path, l2_peers: list[str]) -> dict[str, tuple[Callable[[], Interface], list[str]]]:
    found = {}
    for size, object_bytes, count in (("256 KiB", 256 * KIB, 64), ("2 MiB", 2 * MIB, 64), ("32 MiB", 32 * MIB, 4)):
        found[f"LMCache, {size}, memory"] = lambda b=object_bytes, n=count: L2Adapter(b, n), l2_peers
        found[f"LMCache, {size}, disk"] = lambda b=object_bytes, n=count: L2Adapter(b, n, bf16=True), ["fs_native"]
    for medium in ("memory", "disk"):
        found[f"vLLM, 2 MiB, {medium}"] = lambda: VllmTier(2 * MIB, 64, shared_file), ["fs"]
        found[f"SGLang, 2 MiB, {medium}"] = lambda: SglangStorage(64), ["file", "fast_file"]
    found["unsealed file, 2 MiB, memory"] = lambda: Regions(2 * MIB, 64, shared_file), ["sealed"]
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*", metavar="WORD")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--mooncake", type=Path, metavar="VENV", help="a virtual environment with Mooncake")
    arguments = parser.parse_args()
    if not shutil.which("redis-server"):
        parser.error("redis-server is not installed")
    l2_peers = ["fs_native", "resp"]
    if arguments.mooncake:
        sys.path += map(str, arguments.mooncake.glob("lib/python*/site-packages"))
        l2_peers.append("Mooncake")
    torch.set_num_threads(1)
    # Each adapter logs its start, and warns that it has no engine.
    logging.disable(logging.WARNING)
    sys.stdout.reconfigure(line_buffering=True)
    root = Path(os.environ.get("KVKEEP_TEST_DIR", "/var/tmp"))
    with tempfile.NamedTemporaryFile(prefix="kvkeep-bench-", dir="/dev/shm") as shared:
        chosen = cases(Path(shared.name), l2_peers).items()
        chosen = [(name, case) for name, case in chosen if all(word in name for word in arguments.words)]
        if not chosen:
            parser.error("no case has all these words in its name")
        print("| case | call | KVKeep / fastest other | rounds | GB/s |\n|---|---|---:|---:|---|")
        for name, (interface, peers) in chosen:
            compare(name, interface(), peers, arguments.rounds, root)


if __name__ == "__main__":
    main()
