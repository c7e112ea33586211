"""Measures what a durable append, with the put of its block, costs all nodes of clusters of different sizes.

The same writers are spread over all nodes. They use Unix sockets, so the packets on the loopback interface are those between the
nodes, provided that nothing else uses it.
"""

import argparse
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from clusters.health import BLOCK_BYTES, await_health, check_session, next_turn
from engine import Engine
from model import State  # type: ignore[attr-defined]  # mypy finds another model.py than that of tests/procedures
from testbed.cluster import Cluster

WAIT_S = 180
IDLE_S = 10
SETTLE_S = 2
"""Work that the nodes postpone by up to this time still counts."""
WARM_UP_APPENDS = 5
SETTINGS = {
    # A node that only waits for a processor must not count as silent, or others would copy its sessions.
    "cluster.silence_timeout_ms": 5000,
    "nvme.bytes": "512MiB",
    # Each node scrubs at a fixed speed, whatever the number of appends.
    "dram.scrub_bytes_per_s": 0,
    "nvme.scrub_bytes_per_s": 0,
}


@dataclass(frozen=True)
class Usage:
    seconds: float
    cpu_ms: float
    packets: float

    @classmethod
    def of(cls, cluster: Cluster) -> Self:
        interfaces = dict(line.strip().split(":") for line in Path("/proc/net/dev").read_text().splitlines()[2:])
        return cls(time.monotonic(), cluster.cpu_seconds() * 1000, int(interfaces["lo"].split()[1]))

    def __sub__(self, other: Self) -> "Usage":
        return Usage(self.seconds - other.seconds, self.cpu_ms - other.cpu_ms, self.packets - other.packets)


class Writer:
    def __init__(self, engine: Engine, name: str) -> None:
        self.engine = engine
        self.name = name
        self.draw = random.Random(name)
        self.state = State()
        engine.open(name, is_private=False)

    def append(self, times: int) -> None:
        for _ in range(times):
            self.state = next_turn(self.state.copy(), self.draw)
            self.engine.append(self.engine.namespace(), self.name, self.state)


def load(writers: list[Writer], appends: int) -> None:
    with ThreadPoolExecutor(len(writers)) as pool:
        list(pool.map(lambda writer: writer.append(appends), writers))
    time.sleep(SETTLE_S)


def measure(size: int, options: argparse.Namespace) -> dict[str, float]:
    print(f"measuring {size} nodes", file=sys.stderr)
    with Cluster(SETTINGS) as cluster, ExitStack() as stack:
        cluster.form(size)
        await_health(cluster, cluster.nodes[-1], WAIT_S)
        writers = [
            Writer(stack.enter_context(Engine(cluster.nodes[number % size].endpoint, BLOCK_BYTES)), f"chat-{number}")
            for number in range(options.writers)
        ]
        load(writers, WARM_UP_APPENDS)
        first = Usage.of(cluster)
        time.sleep(IDLE_S)
        second = Usage.of(cluster)
        load(writers, options.appends)
        busy = Usage.of(cluster) - second
        for index, writer in enumerate(writers):
            check_session(writers[index - 1].engine, writer.name, [writer.state], WAIT_S)
    idle = second - first
    idle_share = busy.seconds / idle.seconds
    appends = options.writers * options.appends
    return {
        "appends per second": appends / (busy.seconds - SETTLE_S),
        "idle: CPU ms per second": idle.cpu_ms / idle.seconds,
        "idle: packets per second": idle.packets / idle.seconds,
        "append: CPU ms": busy.cpu_ms / appends,
        "append: packets": busy.packets / appends,
        "append less idle: CPU ms": (busy.cpu_ms - idle.cpu_ms * idle_share) / appends,
        "append less idle: packets": (busy.packets - idle.packets * idle_share) / appends,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs=2, default=[5, 30], help="the two sizes (default: 5 30)")
    parser.add_argument("--writers", type=int, default=30, help="each has one session (default: 30)")
    parser.add_argument("--appends", type=int, default=100, help="of each writer (default: 100)")
    options = parser.parse_args()
    if min(options.nodes) < 2 or min(options.writers, options.appends) < 1:
        parser.error("the benchmark needs at least two nodes, one writer and one append")
    small, large = (measure(size, options) for size in options.nodes)
    print(f"{'all nodes together':28}{options.nodes[0]:5} nodes{options.nodes[1]:5} nodes{'ratio':>8}")
    for name, value in small.items():
        print(f"{name:28}{value:11.2f}{large[name]:11.2f}{large[name] / value:8.2f}")


if __name__ == "__main__":
    main()
