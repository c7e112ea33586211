"""Runs many fresh seeds of a host's load, and counts what they have drawn.

ops/dev/run --script tests/load/main.py --seeds 200 --nodes 1 3
"""

import argparse
import itertools
import secrets
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from load.runner import Runner


def run_job(nodes: int, seeds: Iterator[int]) -> Counter[str]:
    counts = Counter[str]()
    with closing(Runner(nodes)) as runner:
        for seed in seeds:
            outcome = runner.run(seed)
            counts += outcome.counts
            if outcome.failure:
                print(f"FAILED: {outcome.failure}\n", flush=True)
    return counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=200, help="for each number of nodes [default: 200]")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9), help="the first one [default: random]")
    parser.add_argument("--nodes", type=int, nargs="+", choices=[1, 3], default=[1, 3], help="[default: both]")
    parser.add_argument("--jobs", type=int, default=4, help="hosts that run side by side [default: 4]")
    options = parser.parse_args()
    failures = 0
    for nodes in options.nodes:
        print(f"{options.seeds} seeds from {options.seed}, with --nodes {nodes}", flush=True)
        began = time.monotonic()
        seeds = iter(range(options.seed, options.seed + options.seeds))
        jobs = min(options.jobs, options.seeds)
        with ThreadPoolExecutor(jobs) as pool:
            counts = sum(pool.map(run_job, [nodes] * jobs, [seeds] * jobs), Counter[str]())
        for topic, names in itertools.groupby(sorted(counts), lambda name: name.partition(": ")[0]):
            print(f"{topic:<18}", ", ".join(f"{name.partition(': ')[2]} {counts[name]}" for name in names))
        print(f"{'time':<18} {time.monotonic() - began:.0f} s\n", flush=True)
        failures += counts["seeds: failed"]
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
