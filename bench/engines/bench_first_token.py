"""Compares the time to first token of vLLM with KVKeep, with LMCache and with its own offloading, on a trained model.

    KVKEEP_TRACES=FOLDER PROFILE=release ops/dev/run --script bench/engines/bench_first_token.py [--hours H ...] [--requests N] [--stores NAME ...]

It replays the agent trace as beside.py does, and kills the engine after half of the requests. All stores get DRAM for a third of the
distinct blocks. The disk has space for all of them, because vLLM's `fs` tier cannot be limited. A piece takes 15 minutes on two cores.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from dataclasses import replace
from pathlib import Path

import beside
from download import download

# Few processors compute quickly in bfloat16.
DTYPE = "float32"
KV_BYTES_PER_TOKEN = 46_080
MAX_PROMPT_TOKENS = 4096
STORES = ["kvkeep", "native", "lmcache"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hours", type=int, nargs="+", default=[1, 3], help="where the pieces of the trace begin")
    parser.add_argument("--requests", type=int, default=60, help="requests of each piece")
    parser.add_argument("--stores", nargs="+", default=STORES, choices=beside.SUBJECTS)
    arguments = parser.parse_args()
    model = beside.Model(download(), DTYPE, KV_BYTES_PER_TOKEN, MAX_PROMPT_TOKENS)
    pieces = beside.workloads(tuple(arguments.hours), model, arguments.requests)
    pieces = [replace(piece, disk_share=beside.AMPLE_DISK_SHARE, restarts=1) for piece in pieces]
    with tempfile.TemporaryDirectory(prefix="kvkeep-bench-", dir=os.environ.get("KVKEEP_TEST_DIR", "/var/tmp")) as root:
        subjects = beside.compare("first-token", pieces, arguments.stores, Path(root))["subjects"]
    print("| store | token hits | first token, mean in ms | in each piece | p95 | same tokens as the first store |")
    print("|---|---:|---:|---|---:|---:|")
    for name, subject in subjects.items():
        hits = subject["all"]["hit_share"]
        first = subject["all"]["ttft_ms"]
        each = ", ".join(f"{run['ttft_ms']['mean']:.0f}" for run in subject["runs"])
        same = subject["tokens_identical_share"]
        print(f"| {name} | {hits:.1%} | {first['mean']:.0f} | {each} | {first['p95']:.0f} | {same:.0%} |")


if __name__ == "__main__":
    main()
