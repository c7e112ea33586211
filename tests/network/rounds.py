"""Runs three hosts with delay, packet loss and busy processors, loses the disk of one, and reads every acknowledged
session from the others. All traffic stays in network namespaces that each round makes for itself."""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from isolation import run_isolated
from testbed import program

ROUND_TIMEOUT_S = 600


def run_round(seed, programs, is_idle):
    """Returns the result of a round. Its folder is kept if it fails."""
    folder = Path(tempfile.mkdtemp(prefix=f"kvkeep-network-{seed}-", dir="/var/tmp"))
    with tempfile.TemporaryDirectory(prefix="kvkeep-network-", dir="/dev/shm") as memory:
        script = "idle_round.py" if is_idle else "one_round.py"
        done = run_isolated(script, [seed, programs, folder, memory], ROUND_TIMEOUT_S, needs_s3=is_idle)
    result = json.loads(done.stdout) if done.stdout else None
    if result and not result["lost"]:
        shutil.rmtree(folder)
    else:
        print(f"seed {seed} has failed, see the logs in {folder}: {result or done.stderr}", flush=True)
    return result


def main():
    parser = argparse.ArgumentParser(prog="ops/dev/run --script tests/network/rounds.py", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=1, help="first seed (default: 1)")
    add("--rounds", type=int, default=3, help="number of rounds (default: 3)")
    add("--jobs", type=int, default=3, help="rounds at a time (default: 3)")
    add("--busy", type=int, default=os.cpu_count(), help="processes that only spin (default: one for each processor)")
    add("--programs", type=Path, default=program("kvkeepd").parent, help="programs to test (default: of ops/dev/run)")
    add("--idle", action="store_true", help="kill and cut off nodes while sessions leave for MinIO and return instead")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + options.rounds)
    spin = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(100000))"
    for _ in range(options.busy):
        subprocess.Popen([sys.executable, "-c", spin], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    with ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(partial(run_round, programs=options.programs.resolve(), is_idle=options.idle), seeds))

    totals = defaultdict(Counter)
    failures = Counter()
    for result in filter(None, results):
        failures.update(failure[:160] for failure in result["failures"])
        totals[result.pop("delay_ms")].update(result, rounds=1, failed_calls=len(result.pop("failures")))
    columns = ("rounds", "sessions", "appends", "failed_calls", "lost")
    columns += ("deleted", "kills", "partitions", "departures", "returns") if options.idle else ()
    print(f"{'delay_ms':>14}" + "".join(f"{column:>14}" for column in columns))
    for delay_ms, total in sorted(totals.items()):
        print(f"{delay_ms:14}" + "".join(f"{total[column]:14}" for column in columns))
    for failure, count in failures.most_common(5):
        print(f"{count} calls: {failure}")
    failed = sum(result is None or result["lost"] > 0 for result in results)
    print(f"{options.rounds} rounds, {failed} failed, load average {os.getloadavg()[1]:.1f}")
    return failed > 0


if __name__ == "__main__":
    sys.exit(main())
