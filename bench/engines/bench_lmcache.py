"""Runs LMCache's own benchmark, `lmcache bench l2`, with KVKeep and with `fs_native` in alternating pairs.

    PROFILE=release ops/dev/run --script bench/engines/bench_lmcache.py [--only 2MiB-30] [--pairs N]

A case is named after the size of its objects and its rounds. Each run has an empty store with default settings. KVKeep's server has
8 GiB of DRAM, and starts three seconds before the command. The last round's bytes are compared, and keys that fail are reported.
"""

import contextlib
import gc
import importlib
import json
import multiprocessing
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pairs import OURS, Results, folder_on_disk, in_turn, parse_flags
from testbed import Kvkeepd

KIB_AND_KEYS = {"256KiB": (256, 256), "2MiB": (2048, 64), "32MiB": (32768, 4)}
CASES = {f"{size}-{rounds}": (*shape, rounds) for rounds in (5, 30) for size, shape in KIB_AND_KEYS.items()}
HEAD_START_SECONDS = 3
ADAPTER = "kvkeep.connectors.lmcache"
# These take longer than a run, so each run is a fork of a process that has imported them.
MODULES = ("lmcache.cli.main", "lmcache.cli.commands.bench.l2_adapter_bench.runner", ADAPTER)


@contextlib.contextmanager
def adapter_of(store: str, folder: Path) -> Iterator[dict[str, object]]:
    if store != OURS:
        # A virtual machine may return free memory to its host within seconds. Neither store may inherit that of the last run.
        time.sleep(HEAD_START_SECONDS)
        yield {"type": store, "base_path": str(folder / "files")}
        return
    flags = ("--dram-bytes", "8GiB", "--nvme-bytes", "16GiB", "--listen", "off", "--block-listen", "off")
    with Kvkeepd(*flags, data=folder / "data") as server:
        server.start(wait=False)
        time.sleep(HEAD_START_SECONDS)
        server.wait()
        settings = {"endpoint": server.endpoint}
        yield {"type": "plugin", "module_path": ADAPTER, "class_name": "KVKeepAdapter", "adapter_params": settings}


def lmcache(words: list[str], log: Path) -> None:
    from lmcache.cli.main import main

    with log.open("w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    main(words)


def figures_of(phase: dict[str, Any], kib: int) -> dict[str, float]:
    """LMCache averages the rates of its rounds, which hides slow ones. That figure also counts failed keys, so it is void if there are any."""
    call = phase["operation"].lower()
    succeeded = phase["total_success"] / phase["total_keys"]
    overall = succeeded * phase["keys_per_round"] * kib * 1024 / phase["duration_avg_ms"] / 1e6
    return {
        f"{call}_gb_per_s": phase["throughput_avg_mbps"] * (1 << 20) / 1e9 if succeeded == 1 else overall,
        f"{call}_overall_gb_per_s": overall,
        f"{call}_failed_percent": 100 - 100 * succeeded,
    }


def measure(store: str, kib: int, keys: int, rounds: int) -> dict[str, float]:
    with folder_on_disk() as folder, adapter_of(store, Path(folder)) as adapter:
        log = Path(folder, "lmcache.log")
        output = Path(folder, "result.json")
        words = f"bench l2 --num-keys {keys} --data-size-kb {kib} --rounds {rounds} --lookup-max-hit-rate 1".split()
        words += ["--no-skip-verify", "--format", "json", "--output", str(output), "--l2-adapter", json.dumps(adapter)]
        run = multiprocessing.get_context("fork").Process(target=lmcache, args=(words, log))
        run.start()
        run.join()
        assert run.exitcode == 0, f"LMCache's benchmark has failed with {store}:\n{log.read_text()[-4000:]}"
        metrics = json.loads(output.read_text())["metrics"]
        figures = figures_of(metrics["op_0"], kib) | figures_of(metrics["op_2"], kib)
        if figures["store_failed_percent"] or figures["load_failed_percent"]:
            lines = (line for file in Path(folder).glob("*.log") for line in file.read_text().splitlines())
            print(*(line for line in lines if "WARN" in line or "kvkeep:" in line), sep="\n")
    # The next store must not pay for the writes of this one.
    os.sync()
    return figures


def main() -> None:
    flags = parse_flags(__doc__, CASES)
    os.environ.update(DO_NOT_TRACK="1", LMCACHE_TRACK_USAGE="false")
    for module in MODULES:
        importlib.import_module(module)
    # A garbage collection in a fork would copy all imported modules.
    gc.freeze()
    results = Results(flags.json)
    for case in flags.only:
        kib, keys, rounds = CASES[case]
        for pair in range(flags.pairs):
            for store in in_turn([OURS] if flags.alone else [OURS, "fs_native"], pair):
                results.add(case, store, measure(store, kib, keys, 1 if flags.quick else rounds))
        for call in ("store", "store_overall", "load", "load_overall"):
            results.print_ratios(case, f"{call}_gb_per_s")


if __name__ == "__main__":
    main()
