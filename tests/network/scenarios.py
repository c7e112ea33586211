"""Uses a cluster as engines do, on slow networks and with faults, and prints what they notice. It fails on wrong bytes,
lost sessions, failed turns, and blocks or nodes that are not found. Times are only printed."""

import argparse
import functools
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import faults
import pooling
import shared_cache
from isolation import run_isolated
from testbed import program

CASE_TIMEOUT_S = 1800


def shared_cache_cases():
    """Yields the name of each case, its function, and the arguments after the folders."""
    for delay_ms in (0, 5, 20):
        yield f"spread, round trip {2 * delay_ms} ms", shared_cache.spread, [delay_ms]
        yield f"spread with defaults, round trip {2 * delay_ms} ms", shared_cache.spread_with_defaults, [delay_ms]
    yield "hanging holder", shared_cache.hanging_holder, []
    yield "engine fails over", shared_cache.failover, []
    yield "voters", shared_cache.voters, []


def fault_cases(mooncake):
    for fault in faults.FAULTS:
        for is_leader in (False, True):
            whose = "leader" if is_leader else "other node"
            yield f"fault, KVKeep, {fault}, {whose}", faults.of_kvkeep, [fault, is_leader]
            if mooncake and fault != "full disk":
                yield f"fault, Mooncake, {fault}, {whose}", faults.of_mooncake, [fault, is_leader, mooncake]


def record(file, name, figures):
    """Adds a case to the result file. Each case runs in its own process."""
    if file:
        cases = json.loads(file.read_text())["cases"] if file.exists() else {}
        file.write_text(json.dumps({"cases": cases | {name: figures}}, indent=2) + "\n")


def pooling_cases(traces, file=None):
    for trace in pooling.TRACES:
        for count in (3, 7):
            name = f"pooling, {trace}, {count} nodes"
            yield name, pooling.compare, [traces, trace, count, functools.partial(record, file, name)]


def run_case(name, flags=()):
    """Runs this program again for one case, and returns whether it has passed."""
    done = run_isolated("scenarios.py", [*flags, "--case", name], CASE_TIMEOUT_S)
    print(f"{name}: {done.stdout.strip()}", flush=True)
    if done.returncode:
        print(f"FAILED\n{done.stderr}", flush=True)
    return done.returncode == 0


def main():
    parser = argparse.ArgumentParser(prog="ops/dev/run --script tests/network/scenarios.py", description=__doc__)
    add = parser.add_argument
    add("words", nargs="*", help="run only the cases with all these words in their names")
    add("--programs", type=Path, default=program("kvkeepd").parent, help="programs to test (default: of ops/dev/run)")
    add("--traces", type=Path, default=os.getenv("KVKEEP_TRACES"), help="folder with the public traces, for pooling")
    add("--mooncake", type=Path, metavar="VENV", help="a virtual environment with Mooncake, to give it the same faults")
    add("--json", type=Path, metavar="FILE", help="write the figures of the pooling cases to this file")
    add("--case", help=argparse.SUPPRESS)
    options = parser.parse_args()
    cases = [*shared_cache_cases(), *fault_cases(options.mooncake)]
    cases += pooling_cases(options.traces, options.json) if options.traces else []
    chosen = {name: case for name, *case in cases if all(word in name for word in options.words)}
    if not chosen:
        parser.error("no case has these words")
    if not options.case:
        if options.json:
            options.json.write_text(json.dumps({"cases": {}}))
        failed = [name for name in chosen if not run_case(name, sys.argv[1:])]
        print(f"{len(chosen)} cases, {len(failed)} failed, load average {os.getloadavg()[0]:.1f}")
        return bool(failed)
    function, arguments = chosen[options.case]
    subprocess.run(["mount", "-t", "tmpfs", "memory", "/dev/shm"], check=True)
    with tempfile.TemporaryDirectory(prefix="kvkeep-network-", dir="/var/tmp", ignore_cleanup_errors=True) as folder:
        function((options.programs.resolve(), Path(folder), Path("/dev/shm")), *arguments)
    return False


if __name__ == "__main__":
    sys.exit(main())
