"""Compares Python with Rust, in pairs: gets of 64 blocks of 1 MiB into a region, and lookups of 4,096 keys.

    PROFILE=release tests/run --script python/tests/bench.py target/release/examples/engine_speed [--pairs 41] [--window-ms 100] [--json FILE]

The Rust program is built with `cargo build --release -p kvkeep-client --example engine_speed`. The server is the `kvkeepd` in KVKEEP_KVKEEPD. The order
of each pair is random. The report has the medians of all windows, the best windows, and their ratios. Lower bound of a get: one copy by the server
from its arena into the region.
"""

import argparse
import json
import os
import random
import statistics
import subprocess
import tempfile
import time

import kvkeep

BLOCK, BLOCKS, KEYS = 1 << 20, 64, 4096
LAYOUT = kvkeep.KvLayout(
    "bench",
    [kvkeep.Group(16, BLOCK)],
    dtype="bf16",
    memory_layout="bench",
    hash_algorithm="counter",
    tokens_per_block=16,
)
JOINED = b"".join(b"%032d" % n for n in range(KEYS))


class Python:
    """The Python package."""

    def __init__(self, ns: kvkeep.Namespace, window: float):
        self.ns, self.window = ns, window
        self.region = kvkeep.Region(BLOCKS * BLOCK)
        self.geometry = kvkeep.Geometry([(self.region.slice(0, BLOCK), BLOCK)], BLOCKS)
        self.ids = list(range(BLOCKS))
        assert ns.register_region(self.region)

    def get(self) -> float:
        """Returns GB/s of one window."""
        keys, rounds, began = JOINED[: 32 * BLOCKS], 0, time.perf_counter()
        while time.perf_counter() - began < self.window:
            assert self.ns.get_into(keys, self.geometry, self.ids, key_len=32).all_hit
            rounds += 1
        return rounds * BLOCKS * BLOCK / (time.perf_counter() - began) / 1e9

    def lookup(self) -> tuple[float, float]:
        """Returns p50 and p99 of one window in ms."""
        took, began = [], time.perf_counter()
        while time.perf_counter() - began < self.window:
            one = time.perf_counter()
            found = self.ns.lookup(JOINED, key_len=32)
            took.append((time.perf_counter() - one) * 1e3)
            assert found.prefix_blocks == BLOCKS
        took.sort()
        return took[len(took) // 2], took[min(len(took) * 99 // 100, len(took) - 1)]


class Rust:
    """The Rust client, in its own process."""

    def __init__(self, program: str, endpoint: str, window: float):
        command = [program, endpoint, "bench", str(int(window * 1e3))]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def _ask(self, what: str) -> list[float]:
        self.process.stdin.write(what + "\n")
        self.process.stdin.flush()
        return [float(n) for n in self.process.stdout.readline().split()]

    def get(self) -> float:
        """Returns GB/s of one window."""
        return self._ask("get")[0]

    def lookup(self) -> tuple[float, float]:
        """Returns p50 and p99 of one window in ms."""
        p50, p99 = self._ask("lookup")
        return p50, p99


def main() -> None:
    """Stores the blocks, measures, and prints the report."""
    parser = argparse.ArgumentParser()
    parser.add_argument("engine_speed")
    parser.add_argument("--pairs", type=int, default=41)
    parser.add_argument("--window-ms", type=int, default=100)
    parser.add_argument("--json")
    said = parser.parse_args()
    window = said.window_ms / 1e3
    with tempfile.TemporaryDirectory(prefix="kvk-") as folder:
        endpoint = f"local:{folder}?dram=512MiB&nvme=64MiB&idle=5"
        client = kvkeep.Client(endpoint, liveness_timeout=5.0)
        with client.namespace("bench", LAYOUT, "weights") as ns:
            assert ns.ready(60), ns.describe()["text"]
            blocks = [os.urandom(BLOCK) for _ in range(BLOCKS)]
            assert ns.put_from(JOINED[: 32 * BLOCKS], blocks, key_len=32).all_kept
            sides = {"python": Python(ns, window), "rust": Rust(said.engine_speed, endpoint, window)}
            found: dict[str, dict[str, list]] = {name: {"get": [], "lookup": []} for name in sides}
            for side in sides.values():  # warm
                side.get(), side.lookup()
            for _ in range(said.pairs):
                for name in random.sample(sorted(sides), 2):
                    found[name]["get"].append(sides[name].get())
                    found[name]["lookup"].append(sides[name].lookup())
            sides["rust"].process.stdin.close()
            sides["rust"].process.wait()
    median = statistics.median
    report = {"pairs": said.pairs, "load_average": os.getloadavg()[0]}
    # Other programs disturbed the best windows least.
    for kind, gets in (("median", median), ("best", max)):
        rates = {name: gets(f["get"]) for name, f in found.items()}
        report[f"get_gb_per_s_{kind}"] = {name: round(rate, 2) for name, rate in rates.items()}
        report[f"get_python_over_rust_{kind}"] = round(rates["python"] / rates["rust"], 3)
    for kind, lookups in (("median", median), ("best", min)):
        report[f"lookup_4096_ms_{kind}"] = {
            name: {p: round(lookups(m[i] for m in f["lookup"]), 3) for i, p in enumerate(("p50", "p99"))}
            for name, f in found.items()
        }
    text = json.dumps(report, indent=2)
    print(text)
    if said.json:
        with open(said.json, "w") as file:
            file.write(text + "\n")


if __name__ == "__main__":
    main()
