"""Prints what gets and puts over TCP cost a client and its server, and the busiest thread's share of the client's CPU time.

    PROFILE=release ops/dev/run --script bench/remote_client.py [--threads 4] [--rounds 16] [--gpu]

Both run on this host and make one call at a time, so the speed says little about a network.
"""

import argparse
import ctypes
import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import kvkeep
from testbed import Kvkeepd, program
from testbed.cluster import Cluster

Buffers = list[memoryview] | list[kvkeep.MemorySlice]

BLOCK_BYTES = 1 << 20
BLOCKS = 128
WARM_ROUNDS = 2
"""The arena grows, and connections and threads start, during these."""


def thread_nanoseconds() -> Counter[str]:
    tasks = Path("/proc/self/task").iterdir()
    return Counter({task.name: int((task / "schedstat").read_text().split()[0]) for task in tasks})


@dataclass
class Cost:
    server: Kvkeepd
    threads: Counter[str] = field(default_factory=Counter)
    server_seconds: float = 0
    seconds: float = 0
    gigabytes: float = 0

    @contextmanager
    def measured(self) -> Iterator[None]:
        server_before = self.server.cpu_seconds()
        before = thread_nanoseconds()
        began = time.perf_counter()
        yield
        self.seconds += time.perf_counter() - began
        self.threads += thread_nanoseconds() - before
        self.server_seconds += self.server.cpu_seconds() - server_before
        self.gigabytes += BLOCKS * BLOCK_BYTES / 1e9

    def __str__(self) -> str:
        figures = [
            max(self.threads.values()) / self.threads.total(),
            self.threads.total() / 1e9 / self.gigabytes,
            self.server_seconds / self.gigabytes,
            self.gigabytes / self.seconds,
        ]
        return " | ".join(f"{figure:.2f}" for figure in figures)


def on_fake_gpu(memory: bytearray) -> list[kvkeep.MemorySlice]:
    """The driver drops its copies, which a real GPU would make without a processor."""
    driver = ctypes.CDLL(str(program("kvkeepd").with_name("libfake_cuda.so")), mode=ctypes.RTLD_GLOBAL)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    driver.fake_cuda_adopt(ctypes.c_size_t(address), ctypes.c_size_t(len(memory)))
    region = kvkeep.Gpu(0).region(address, len(memory))
    driver.fake_cuda_discard(1)
    return [region.slice(at, BLOCK_BYTES) for at in range(0, len(memory), BLOCK_BYTES)]


def run_rounds(server: Kvkeepd, namespace: kvkeep.Namespace, buffers: Buffers, rounds: int) -> dict[str, Cost]:
    costs = {"put": Cost(server), "get": Cost(server)}
    for _ in range(rounds):
        keys = [os.urandom(32) for _ in buffers]
        with costs["put"].measured():
            assert namespace.put_from(keys, buffers).all_kept
        with costs["get"].measured():
            assert namespace.get_into(keys, buffers).all_hit
        namespace.remove(keys)
    return costs


def measure(transport: str, buffers: Buffers, rounds: int) -> dict[str, Cost]:
    os.environ["KVKEEP_PLAIN_BLOCKS"] = str(transport == "plain")
    with Cluster({"dram.bytes": "512MiB", "nvme.off": True}) as cluster:
        tls = {} if transport == "tcp" else cluster.new_authority()
        cluster.settings.update(tls)
        server = cluster.new_node(None)
        server.flags += ["--listen", server.peer_address.split(":")[0] + ":0"]
        server.flags += ["--plain-blocks"] if transport == "plain" else []
        cluster.nodes.append(server.start_or_close())
        endpoint = f"{'https' if tls else 'http'}://{server.address}"
        client = kvkeep.Client(
            endpoint, ca_file=tls.get("cluster.ca_file"), transport="port", liveness_timeout=10, deadline=60
        )
        groups = [kvkeep.Group(16, BLOCK_BYTES)]
        layout = kvkeep.KvLayout("m", groups, dtype="u8", memory_layout="l", hash_algorithm="h", tokens_per_block=16)
        with client.namespace("remote", layout, "weights") as namespace:
            assert namespace.ready(30), namespace.describe()["text"]
            run_rounds(server, namespace, buffers, WARM_ROUNDS)
            return run_rounds(server, namespace, buffers, rounds)


def main() -> None:
    transports = ["tcp", "tls", "plain"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--threads", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=16, help="each puts and gets 128 MiB")
    parser.add_argument("--transports", nargs="+", choices=transports, default=transports)
    parser.add_argument("--gpu", action="store_true", help="use staged memory of tests/fake-cuda instead of the heap")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    os.environ["KVKEEP_TCP_THREADS"] = str(args.threads)
    memory = bytearray(os.urandom(BLOCK_BYTES)) * BLOCKS
    on_heap = [memoryview(memory)[at : at + BLOCK_BYTES] for at in range(0, len(memory), BLOCK_BYTES)]
    buffers: Buffers = on_fake_gpu(memory) if args.gpu else on_heap
    print("| transport | call | busiest thread's share | client, CPU s/GB | server, CPU s/GB | GB/s |")
    print("|---|---|---|---|---|---|")
    for transport in args.transports:
        for call, cost in measure(transport, buffers, args.rounds).items():
            print(f"| {transport} | {call} | {cost} |", flush=True)


if __name__ == "__main__":
    main()
