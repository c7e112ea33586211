"""Runs many fresh sequences of stock gRPC clients, and counts what they have drawn.

ops/dev/run --script tests/stock/main.py --sequences 2000
"""

import argparse
import itertools
import multiprocessing
import secrets
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing

from stock.deployment import SETUPS
from stock.runner import Runner


def run_setup(setup: str, chosen: range, is_old: bool) -> Counter[str]:
    counts = Counter[str]()
    with closing(Runner(setup, is_old)) as runner:
        for done, seed in enumerate(chosen, 1):
            journal, report = runner.run(seed)
            counts += journal.counts
            counts.update([f"setup: {setup}", f"sequences: {'failed' if report else 'passed'}"])
            counts.update({f"violation: {violation.rule}" for violation in journal.violations})
            if report:
                print(f"FAILED: {report}\n", flush=True)
            if done % 100 == 0:
                print(f"{setup}: {done} of {len(chosen)} sequences", flush=True)
    return counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sequences", type=int, default=2000, help="of all setups together")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9), help="the first one [default: random]")
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=list(SETUPS), help="they run at the same time")
    parser.add_argument("--old-server", action="store_true", help="use only the methods and flags of release 0.4")
    options = parser.parse_args()
    print(f"{options.sequences} sequences from seed {options.seed}", flush=True)
    began = time.monotonic()
    jobs = len(options.setups)
    shares = [range(options.seed + job, options.seed + options.sequences, jobs) for job in range(jobs)]
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) as pool:
        counts = sum(pool.map(run_setup, options.setups, shares, [options.old_server] * jobs), Counter[str]())
    for topic, names in itertools.groupby(sorted(counts), lambda name: name.partition(": ")[0]):
        print(f"{topic:<14}", ", ".join(f"{name.partition(': ')[2]} {counts[name]}" for name in names))
    print(f"{counts['sequences: failed']} of {options.sequences} sequences failed in {time.monotonic() - began:.0f} s")
    return 1 if counts["sequences: failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
