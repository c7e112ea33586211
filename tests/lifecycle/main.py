"""Runs many fresh sequences with `kvkeep serve` and `vllm serve`, and counts what they have drawn.

ops/dev/run --script tests/lifecycle/main.py --seeds 500
ops/dev/run --script tests/lifecycle/main.py --seeds 20 --vllm
"""

import argparse
import itertools
import os
import secrets
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from lifecycle import engines
from lifecycle.cases import draw, kind_of
from lifecycle.runner import Runner, can_isolate


def run_seed(runner: Runner, engine: engines.Engine, seed: int) -> Counter[str]:
    case = draw(seed, engine.max_lives)
    try:
        verdict = runner.judge(f"seed-{seed}", case)
    except RuntimeError as error:
        print(f"FAILED: seed-{seed}: {error}\n", flush=True)
        return Counter(["seeds: failed"])
    if verdict.broken:
        print(f"FAILED: {verdict.report}\n", flush=True)
    names = ["seeds: failed" if verdict.broken else "seeds: passed", f"kinds: {kind_of(seed)}"]
    names += [f"broken rules: {rule} ({kind_of(seed)})" for rule in set(verdict.broken)]
    names += [f"sessions: {case.sessions or 'cached'}", f"gateway: {'with' if case.conversations else 'without'}"]
    for life, outcome in zip(case.lives, verdict.outcomes, strict=True):
        names += [f"lives: {'served' if outcome.answers else 'ended in the start'}"]
        for event in filter(None, (life.event, life.in_drain) if outcome.is_struck else ()):
            names += [f"phases: {event.phase}", f"targets: {event.target}", f"actions: {event.action}"]
    return Counter(names)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=500, help="[default: 500]")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9), help="the first one [default: random]")
    parser.add_argument("--vllm", action="store_true", help="use the real engine instead of the stand-in")
    parser.add_argument("--jobs", type=int, help="pods that run side by side [default: 6, or 1 with --vllm]")
    options = parser.parse_args()
    if not can_isolate():
        sys.exit("a pod needs namespaces: run this as root, or allow unprivileged user namespaces")
    engine = engines.vllm() if options.vllm else engines.stand_in()
    runner = Runner(engine)
    print(f"{options.seeds} seeds from {options.seed}", flush=True)
    began = time.monotonic()
    seeds = range(options.seed, options.seed + options.seeds)
    with ThreadPoolExecutor(options.jobs or (1 if options.vllm else 6)) as pool:
        counts = sum(pool.map(lambda seed: run_seed(runner, engine, seed), seeds), Counter[str]())
    for topic, names in itertools.groupby(sorted(counts), lambda name: name.partition(": ")[0]):
        print(f"{topic:<14}", ", ".join(f"{name.partition(': ')[2]} {counts[name]}" for name in names))
    print(f"{'time':<14} {time.monotonic() - began:.0f} s, and {sum(os.times()[:4]):.0f} s of CPU time")
    return 1 if counts["seeds: failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
