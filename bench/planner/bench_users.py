"""Measures the CPU time of `kvkeep plan --users`, and compares its hits with a simulation of all hosts.

The CPU time is relative to that of `kvkeep plan --full` for a trace, in which the policy learns as often as in a server.
"""

import argparse
import json
import re
import resource
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any

SIDES = ("without.hit_rate", "offloading.hit_rate", "hit_rate")
SIZES = ("engines", "nodes", "dram", "nvme", "offloading.dram")


def cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def timed_plan(command: Sequence[str]) -> tuple[dict[str, Any], float]:
    before = cpu_seconds()
    output = subprocess.check_output([*command, "--json=-"])
    return json.loads(output), cpu_seconds() - before


def full_hits(command: Sequence[str], setup: Mapping[str, float]) -> list[float]:
    """Returns each side's hits in percent, without waiting for the variations."""
    sizes = [f"--set={name}={setup[name]:.0f}" for name in SIZES]
    with subprocess.Popen([*command, "--full", *sizes], stdout=subprocess.PIPE, text=True) as plan:
        for line in plan.stdout or ():
            if line.startswith("prompt tokens from a cache"):
                plan.kill()
                return [float(percent) for percent in re.findall(r"([\d.]+) %", line)]
    raise SystemExit("the full simulation has failed")


def compare_hits(command: Sequence[str], plan: Mapping[str, Any]) -> None:
    chosen = {figure["name"]: figure["value"] for figure in plan["figures"]}
    # A large disk keeps everything, so only a setup without one tests the eviction.
    diskless = [setup for setup in plan["search"] if setup["nvme"] == 0]
    differences = []
    print(f"{chosen['simulated_nodes']:.0f} of {chosen['nodes']:.0f} hosts are sampled")
    for setup in (chosen, diskless[len(diskless) // 2]):
        print(f"{setup['dram'] / 2**30:.0f} GiB of DRAM and {setup['nvme'] / 2**40:.0f} TiB of NVMe:")
        for side, full in zip(SIDES, full_hits(command, setup), strict=True):
            print(f"  {side:<20} {100 * setup[side]:.1f} % sampled, {full:.1f} % in full", flush=True)
            differences.append(abs(100 * setup[side] - full))
    print(f"largest difference: {max(differences):.1f} points")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program", default="target/release/kvkeep-bench")
    parser.add_argument("--model", default="llama-3.3-70b")
    parser.add_argument("--users", default="100000")
    parser.add_argument("--workload", default="chat")
    parser.add_argument("--trace", help="compare the CPU time with that for this trace")
    parser.add_argument("--baseline", help="plan the trace with this kvkeep-bench of another release, without --full")
    args = parser.parse_args()

    command = [args.program, "plan", f"--model={args.model}", f"--users={args.users}", f"--workload={args.workload}"]
    plan, seconds = timed_plan(command)
    print(f"CPU time for {args.users} users: {seconds:.1f} s")
    compare_hits(command, plan)
    if args.trace:
        baseline = [args.baseline, "plan"] if args.baseline else [args.program, "plan", "--full"]
        _, trace_seconds = timed_plan([*baseline, f"--model={args.model}", f"--trace={args.trace}"])
        print(f"CPU time for the trace: {trace_seconds:.1f} s, ratio: {seconds / trace_seconds:.2f}")


if __name__ == "__main__":
    main()
