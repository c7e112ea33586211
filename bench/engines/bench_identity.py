#!/usr/bin/env python3
"""Measures what the identity and the probe add to a second start of vLLM, and the estimate of a busy engine.

PROFILE=release ops/dev/run --script bench/engines/bench_identity.py [start] [estimate]
"""

import functools
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import busy_engine
from changes import released_package, ways_of_vllm
from changes.in_vllm import ask, empty_own_cache, params, settle
from harness import Server, connector, prompt
from kvkeep.connectors.checkpoint import download_of
from quick_engine import QuickEngine

ROUNDS = 5


def first_token(llm: Any, seed: int, tokens: int) -> tuple[float, int]:
    started = time.perf_counter()
    (out,) = llm.generate([{"prompt_token_ids": prompt(seed, tokens)}], params(1), use_tqdm=False)
    return time.perf_counter() - started, out.num_cached_tokens


def start(server: Server, folder: Path) -> None:
    """The time from the start of an engine to the first token of a stored prompt, beside that of the last release."""
    model = shutil.copytree(download_of("HuggingFaceTB/SmolLM2-135M-Instruct"), folder / "model")
    time.sleep(2)
    for name, way in (("connector", connector), ("tier", ways_of_vllm.tier)):
        kinds = {"0.2": {"package": released_package(folder)}, "current": {}}
        seconds: dict[str, list[float]] = {kind: [] for kind in kinds}
        probes = []
        for turn in range(ROUNDS + 1):
            for kind, settings in kinds.items():
                transfer = way(server.endpoint, namespace=f"{name} {kind}")
                with QuickEngine(folder / "engine.log", transfer, model=str(model), **settings) as engine:
                    if turn == 0:
                        time.sleep(2)
                        engine.call(ask)
                        engine.call(settle)
                        server.wait_quiet()
                        continue
                    answer, cached = engine.call(first_token, 1, 530)
                    assert cached or kind != "current"
                    if cached:
                        seconds[kind].append(engine.start_seconds + answer)
                    print(
                        f"  {name} {kind}: start {engine.start_seconds:.2f} s, first token {answer:.2f} s", flush=True
                    )
                    probes.append(engine.call(first_token, 100 + turn, 31)[0])
        before, after = (statistics.median(each) for each in seconds.values())
        print(
            f"{name}: {before:.2f} s with 0.2, {after:.2f} s with the identity ({after - before:+.2f} s), of which "
            f"the probe takes {statistics.median(probes):.2f} s; hits: {[len(each) for each in seconds.values()]}"
        )


def estimate(server: Server, folder: Path) -> None:
    with QuickEngine(folder / "busy.log", connector(server.endpoint), **busy_engine.SETTINGS) as engine:
        serve = functools.partial(engine.call, busy_engine.serve)
        serve([100])
        computed, estimated = serve(range(1, 10))
        engine.call(settle)
        server.wait_quiet()
        engine.call(empty_own_cache)
        again, _ = serve(range(1, 10))
    real, loaded = (statistics.median(seconds for _, seconds in each) for each in (computed, again))
    print(
        f"busy engine: a prompt takes {real:.3f} s, the estimate is {estimated:.3f} s (ratio {estimated / real:.2f}); "
        f"{sum(cached > 0 for cached, _ in again)} of {len(again)} hits were loaded, in {loaded:.3f} s"
    )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
        running = Server(Path(work) / "kvkeep", dram="1GiB", nvme="off").start()
        try:
            for part in sys.argv[1:] or ("start", "estimate"):
                {"start": start, "estimate": estimate}[part](running, Path(work))
        finally:
            running.close()
