"""Simulates how long eight GPUs take to page-lock a new server's arena, and to release that of a server which has ended.

    ops/dev/run --script bench/gpu/pin_times.py [--gib 4] [--gpus 8] [--rounds 3] [--pause-factor 2]

The server and the SDK are real. Each GPU is a process on the driver of tests/fake-cuda, which charges 0.1 s for each GB under one lock
for the host. Every time is divided by the driver's own time for those calls. A serving engine calls the driver every 10 ms.
Each server has a tmpfs of its own, as in a pod, whose memory is free when no process maps its files any more.
"""

import argparse
import ctypes
import multiprocessing
import os
import statistics
import tempfile
import time
from collections import defaultdict
from multiprocessing.connection import Connection
from pathlib import Path

import kvkeep
from testbed import Kvkeepd, eventually, program, sizes

SECONDS_PER_BYTE = 0.1e-9
STEP_SECONDS = 0.01
OWN_TMPFS = ["unshare", "--map-root-user", "--mount", "sh", "-c", 'mount -t tmpfs -o size=100% tmpfs "$0" && exec "$@"']


def engine(number: int, endpoint: str, factor: float, is_serving: bool, orders: Connection) -> None:
    """Runs one rank, which answers each order with its pinned bytes."""
    driver = ctypes.CDLL(str(program("kvkeepd").with_name("libfake_cuda.so")), mode=ctypes.RTLD_GLOBAL)
    gpu = kvkeep.Gpu(number, staging_bytes="2MiB", chunk_bytes="1MiB", pin_pause_factor=factor)
    memory = ctypes.create_string_buffer(4096)
    driver.fake_cuda_adopt(memory, ctypes.c_size_t(4096))
    client = kvkeep.Client(endpoint, liveness_timeout=10)
    groups = [kvkeep.Group(16, 4096)]
    layout = kvkeep.KvLayout("m", groups, dtype="bf16", memory_layout="l", hash_algorithm="h", tokens_per_block=16)
    namespace = client.namespace("pin", layout, "weights")
    assert namespace.ready(30) and namespace.register_region(gpu.region(ctypes.addressof(memory), 4096))
    while True:
        if is_serving:
            gpu.note_step()
            gpu.order()
        if orders.poll(STEP_SECONDS if is_serving else None):
            if orders.recv() == "pin":
                gpu.pin(client, timeout=0)
            orders.send(gpu.pinned_bytes)


class Host:
    """A server and the ranks of an engine."""

    def __init__(self, flags: argparse.Namespace, folder: Path) -> None:
        self._size, self._folder = f"{flags.gib}GiB", folder
        self._ranks: list[tuple[multiprocessing.process.BaseProcess, Connection]] = []
        self._servers: list[Kvkeepd] = []
        self.arena_bytes: int = flags.gib << 30

    def start_server(self) -> None:
        memory = self._folder / f"memory-{len(self._servers)}.d"
        memory.mkdir()
        flags = ["--listen", "127.0.0.1:0", *sizes(self._size, None), "--dram-ready-bytes", self._size]
        server = Kvkeepd(*flags, data=self._folder / "data", memory=memory / "arena", wrapper=[*OWN_TMPFS, str(memory)])
        self._servers.append(server)
        server.start()

    def _arena(self) -> Path:
        server = self._servers[-1]
        return Path(f"/proc/{server.process.pid}/root{server.memory}")

    def wait_until_prepared(self) -> None:
        arena = self._arena()
        eventually(lambda: sum(file.stat().st_blocks for file in arena.rglob("*.slots")) * 512 >= self.arena_bytes, 600)

    def start_engine(self, gpus: int, factor: float, is_serving: bool) -> None:
        for number in range(gpus):
            ours, theirs = multiprocessing.Pipe()
            arguments = (number, self._servers[-1].endpoint, factor, is_serving, theirs)
            rank = multiprocessing.get_context("spawn").Process(target=engine, args=arguments)
            rank.start()
            self._ranks.append((rank, ours))
        self.order("report")

    def order(self, what: str) -> list[int]:
        for _, orders in self._ranks:
            orders.send(what)
        return [orders.recv() for _, orders in self._ranks]

    def is_locked(self) -> bool:
        return set(self.order("report")) == {self.arena_bytes}

    def kill_server(self) -> str:
        """Returns the device of its tmpfs, as /proc/PID/maps shows it. The paths there change when it is unmounted."""
        number = self._arena().stat().st_dev
        device = f" {os.major(number):02x}:{os.minor(number):02x} "
        assert not self.is_free(device)
        self._servers[-1].kill()
        return device

    def is_free(self, device: str) -> bool:
        return not any(device in Path(f"/proc/{rank.pid}/maps").read_text() for rank, _ in self._ranks)

    def close(self) -> None:
        for rank, _ in self._ranks:
            rank.kill()
            rank.join()
        for server in self._servers:
            server.close()


def measure(host: Host, flags: argparse.Namespace, is_serving: bool) -> dict[str, float]:
    """Returns the seconds of each phase."""
    host.start_server()
    host.wait_until_prepared()
    host.start_engine(flags.gpus, flags.pause_factor, is_serving)

    began = time.monotonic()
    host.order("pin")
    eventually(host.is_locked, 600, every=0.05)
    seconds = {"a new server is locked": time.monotonic() - began}

    began = time.monotonic()
    first = host.kill_server()
    host.start_server()
    eventually(lambda: host.is_free(first), 600, every=0.1)
    seconds["a replaced server is free"] = time.monotonic() - began

    eventually(host.is_locked, 600)
    began = time.monotonic()
    second = host.kill_server()
    eventually(lambda: host.is_free(second), 600, every=0.1)
    return seconds | {"a killed server is free": time.monotonic() - began}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gib", type=int, default=4, help="size of the arena")
    parser.add_argument("--gpus", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--pause-factor", type=float, default=2.0)
    flags = parser.parse_args()
    results: dict[tuple[str, str], list[float]] = defaultdict(list)
    for state in ("idle", "serving") * flags.rounds:
        with tempfile.TemporaryDirectory() as folder:
            os.environ |= {"FAKE_CUDA_DEVICES": str(flags.gpus), "FAKE_CUDA_LOCK": f"{folder}/driver"}
            os.environ |= {"FAKE_CUDA_PIN_MS_PER_GB": str(round(SECONDS_PER_BYTE * 1e12))}
            host = Host(flags, Path(folder))
            try:
                for phase, seconds in measure(host, flags, state == "serving").items():
                    results[phase, state].append(seconds)
            finally:
                host.close()
    own = flags.gpus * (flags.gib << 30) * SECONDS_PER_BYTE
    print(f"{flags.gib} GiB and {flags.gpus} simulated GPUs: the driver's own time is {own:.2f} s")
    print(f"{'time until':26} {'engine':8} median s  ratio  worst ratio")
    for (phase, state), times in sorted(results.items()):
        median = statistics.median(times)
        print(f"{phase:26} {state:8} {median:8.2f} {median / own:6.2f} {max(times) / own:12.2f}")


if __name__ == "__main__":
    main()
