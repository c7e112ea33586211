"""Runs many fresh sequences of the SDK, and counts what they have drawn. KVKEEP_PACKAGE selects the package of a release.

ops/dev/run --script tests/sdk/main.py --sequences 2000
"""

import argparse
import itertools
import math
import secrets
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from sdk.rounds import SEQUENCES, run_round


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sequences", type=int, default=2000, help=f"rounded up to a multiple of {SEQUENCES}")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9), help="the first one [default: random]")
    parser.add_argument("--jobs", type=int, default=2, help="rounds that run at the same time")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + math.ceil(options.sequences / SEQUENCES))
    print(f"{len(seeds)} rounds of {SEQUENCES} sequences from seed {options.seed}", flush=True)
    counts = Counter[str]()
    with ThreadPoolExecutor(options.jobs) as pool:
        for outcome in pool.map(run_round, seeds):
            counts += outcome.counts
            for failure in outcome.failures:
                print(f"FAILED: {failure}\n", flush=True)
    for topic, names in itertools.groupby(sorted(counts), lambda name: name.partition(": ")[0]):
        print(f"{topic:<10}", ", ".join(f"{name.partition(': ')[2]} {counts[name]}" for name in names))
    return 1 if counts["sequences: failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
