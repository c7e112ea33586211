"""Compares the latency of one tenant's calls while another saturates the disk with that beside an idle neighbour.

Each tenant is a process, and the rounds alternate. The measured calls need no disk: lookups, gets from DRAM, and a short session's
token ids. The neighbour's engines read more blocks than DRAM holds, into shared memory and over TCP.
"""

import argparse
import math
import multiprocessing
import os
import random
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Literal

import kvkeep
from testbed import Kvkeepd, SlowDisk, sizes

MIB = 1 << 20
BLOCK_TOKENS = 16
QUIET_BLOCKS = 4
QUIET_PART = 256 << 10
BUSY_PROMPTS = 64
BUSY_BLOCKS = 8
BUSY_ENGINES = 12
PAUSE_SECONDS = 0.001
WARM_UP_SECONDS = 0.3
CALL = kvkeep.Call(deadline=30)
DRAM = kvkeep.TIERS.index("dram")
NVME = kvkeep.TIERS.index("nvme")

Transport = Literal["fastest", "port"]


class Engine:
    """A client with memory for one prompt."""

    def __init__(self, address: str, tenant: str, blocks: int, part: int, transport: Transport = "fastest") -> None:
        groups = [kvkeep.Group(BLOCK_TOKENS, part)]
        layout = kvkeep.KvLayout(
            "bench", groups, dtype="u8", memory_layout="bench", hash_algorithm="sha256", tokens_per_block=BLOCK_TOKENS
        )
        client = kvkeep.Client(address, token=tenant * 8, liveness_timeout=10.0, transport=transport)
        self.ns = client.namespace("bench", layout, weights_id="1")
        if not self.ns.ready(30):
            sys.exit("the server does not answer")
        self._region = kvkeep.Region(blocks * part)
        memoryview(self._region)[:] = os.urandom(blocks * part)
        self._slices = [self._region.slice(n * part, part) for n in range(blocks)]

    def store(self) -> list[bytes]:
        keys = [os.urandom(32) for _ in self._slices]
        if not self.ns.put_from(keys, self._slices, durability="durable", keep=True, call=CALL).all_kept:
            sys.exit("the server has refused a put")
        return keys

    def load(self, keys: list[bytes]) -> kvkeep.GetResult:
        return self.ns.get_into(keys, self._slices, call=CALL)


def neighbour(address: str, orders: Connection) -> None:
    """Reads for as many seconds as each order says, and replies with the MiB/s that came from NVMe."""
    transports: list[Transport] = ["fastest", "port"]
    engines = [Engine(address, "busy", BUSY_BLOCKS, MIB, transports[n % 2]) for n in range(BUSY_ENGINES)]
    prompts = [engines[0].store() for _ in range(BUSY_PROMPTS)]
    orders.send(0)

    def read(engine: Engine, until: float) -> int:
        from_nvme = 0
        while time.monotonic() < until:
            from_nvme += engine.load(random.choice(prompts)).tiers.count(NVME)
        return from_nvme

    with ThreadPoolExecutor(BUSY_ENGINES) as threads:
        while seconds := orders.recv():
            began = time.monotonic()
            parts = sum(threads.map(read, engines, [began + seconds] * BUSY_ENGINES))
            orders.send(parts / (time.monotonic() - began))


def quiet_calls(address: str) -> dict[str, Callable[[], bool]]:
    """Returns the measured calls, each of which says whether it was served, from DRAM."""
    local = Engine(address, "quiet", QUIET_BLOCKS, QUIET_PART)
    over_tcp = Engine(address, "quiet", QUIET_BLOCKS, QUIET_PART, "port")
    keys = local.store()
    local.ns.sessions.save("chat", range(100), durability="persistent")
    return {
        "lookup": lambda: local.ns.lookup(keys, call=CALL).prefix_blocks == QUIET_BLOCKS,
        "get of 1 MiB, shared memory": lambda: local.load(keys).tiers.count(DRAM) == QUIET_BLOCKS,
        "get of 1 MiB, TCP": lambda: over_tcp.load(keys).tiers.count(DRAM) == QUIET_BLOCKS,
        "100 token ids": lambda: len(local.ns.sessions.tokens("chat", call=CALL).ids) == 100,
    }


class Samples:
    """The microseconds of all calls beside one kind of neighbour."""

    def __init__(self) -> None:
        self.times: dict[str, list[float]] = defaultdict(list)
        self.failures: dict[str, int] = defaultdict(int)
        self.server_seconds = 0.0

    def take(self, calls: dict[str, Callable[[], bool]], seconds: float, server: Kvkeepd) -> None:
        self.server_seconds -= server.cpu_seconds()
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            for name, call in calls.items():
                time.sleep(PAUSE_SECONDS)
                began = time.perf_counter()
                is_served = call()
                self.times[name].append(1e6 * (time.perf_counter() - began))
                self.failures[name] += not is_served
        self.server_seconds += server.cpu_seconds()

    def percentile(self, name: str, percent: int) -> float:
        times = sorted(self.times[name])
        return times[len(times) * percent // 100]


def report(idle: Samples, busy: Samples) -> None:
    print(f"{'microseconds':30}{'calls':>14}{'p50':>16}{'p99':>18}{'p99':>8}{'failed':>14}")
    print(f"{'neighbour':30}{'idle':>7}{'busy':>7}{'idle':>8}{'busy':>8}{'idle':>9}{'busy':>9}{'ratio':>8}", end="")
    print(f"{'idle':>7}{'busy':>7}")
    both = (idle, busy)
    for name in idle.times:
        columns = [f"{len(samples.times[name]):7}" for samples in both]
        columns += [f"{samples.percentile(name, 50):8.0f}" for samples in both]
        columns += [f"{samples.percentile(name, 99):9.0f}" for samples in both]
        columns += [f"{busy.percentile(name, 99) / idle.percentile(name, 99):8.2f}"]
        columns += [f"{samples.failures[name]:7}" for samples in both]
        print(f"{name:30}{''.join(columns)}")


def measure(server: Kvkeepd, disk: SlowDisk | None, options: argparse.Namespace) -> None:
    address = server.address
    orders, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=neighbour, args=(address, theirs), daemon=True)
    process.start()
    theirs.close()
    orders.recv()
    calls = quiet_calls(address)
    # Otherwise the neighbour's blocks would evict the token ids.
    server.ctl("tenant", "set-quota", "quiet", "--dram", "16MiB")
    if disk:
        disk.set_speed(options.disk_mib_per_s * MIB)
    idle = Samples()
    busy = Samples()
    speeds = []
    for _ in range(options.rounds):
        Samples().take(calls, WARM_UP_SECONDS, server)
        idle.take(calls, options.seconds, server)
        orders.send(WARM_UP_SECONDS + options.seconds)
        Samples().take(calls, WARM_UP_SECONDS, server)
        busy.take(calls, options.seconds, server)
        speeds.append(orders.recv())
    orders.send(0)
    process.join()
    report(idle, busy)
    limit = f"is limited to {options.disk_mib_per_s:g} MiB/s" if disk else "has no limit"
    print(f"The neighbour has read {statistics.mean(speeds):.0f} MiB/s from the disk, which {limit}.")
    cores = [samples.server_seconds / (options.rounds * options.seconds) for samples in (idle, busy)]
    print(
        f"The server has used {cores[0]:.2f} cores beside the idle neighbour, and {cores[1]:.2f} beside the busy one."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--disk-mib-per-s", type=float, default=100, help="inf: the real disk (default: 100)")
    parser.add_argument("--rounds", type=int, default=6, help="(default: 6)")
    parser.add_argument("--seconds", type=float, default=3, help="beside each neighbour in a round (default: 3)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        tokens = Path(name) / "tokens"
        tokens.touch(0o600)
        tokens.write_text("".join(f"{tenant} {tenant * 8}\n" for tenant in ["busy", "quiet"]))
        disk = SlowDisk(Path(name)) if math.isfinite(options.disk_mib_per_s) else None
        flags = ["--listen", "127.0.0.1:0", "--block-listen", "127.0.0.1:0", "--tokens-file", tokens]
        with Kvkeepd(*flags, *sizes("128MiB", "1GiB"), environment=disk and disk.environment) as server:
            measure(server.start(), disk, options)


if __name__ == "__main__":
    main()
