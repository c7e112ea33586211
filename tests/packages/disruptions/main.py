"""Disrupts installations of the Helm chart in a real Kubernetes, and checks every acknowledged byte. It needs root.

  ops/deps/package-tools ops/dev/run --script tests/packages/disruptions/main.py --seeds 5 --jobs 3

Each seed takes three storage servers through a rolling upgrade, evictions, lost volumes and two outages, in a random order.
`grow` follows the manual's steps for larger volumes, and `node` restarts and upgrades the server of a host.
All pods share one host, and their volumes are folders. Their logs go to target/test-logs/kubernetes.
"""

import argparse
import functools
import os
import shutil
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from testbed import ROOT, program

sys.path.append(str(ROOT / "tests/procedures"))

import kube
import storage
from cloud import Cloud
from release import FOLDER, IMAGE, VERSION, Release
from writer import Writer

HERE = Path(__file__).resolve().parent
PARTS = ["sequences", "grow", "node"]


def run_node() -> None:
    host = {"data": os.path.abspath("node-data"), "socket": os.path.abspath("node-socket")}
    values = {"host": host, "tls": "tls", "tokens": "tokens"}
    with Release("node", 1, values) as release, Writer([f"unix:{host['socket']}/kvkeepd.sock"], 0) as writer:
        events = {
            "restart": functools.partial(release.replace_all_pods, is_crash=False),
            "crash": functools.partial(release.replace_all_pods, is_crash=True),
            "upgrade": release.upgrade,
        }
        for name, event in events.items():
            release.await_ready()
            writer.await_appends(15)
            release.say(name)
            event()
        release.await_ready()
        writer.stop_and_check()
        release.say(f"all {writer.appends} acknowledged appends are intact")


def passes(name: str, test: Callable[[], None]) -> bool:
    try:
        test()
    except Exception:  # noqa: BLE001
        print(f"{name} FAILED\n{traceback.format_exc()}", flush=True)
        return False
    return True


def run_inside(options: argparse.Namespace) -> int:
    tests = {}
    if "sequences" in options.only:
        sequence = functools.partial(storage.Storage.run_sequence, events=options.events)
        for seed in range(options.seed, options.seed + options.seeds):
            tests[f"seed-{seed}"] = functools.partial(storage.run, f"seed-{seed}", seed, sequence)
    if "grow" in options.only:
        name = storage.MANUALS_RELEASE
        tests[name] = functools.partial(storage.run, name, 0, storage.Storage.grow_volumes)
    if "node" in options.only:
        tests["node"] = run_node
    kube.run("helm", "package", str(FOLDER))
    storage.create_secrets(list(tests))
    logs = ROOT / "target/test-logs/kubernetes"
    shutil.rmtree(logs, ignore_errors=True)
    with Cloud(logs), ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(passes, tests, tests.values()))
    print(
        f"{sum(results)} of {len(results)} passed. `--only sequences --seed N --seeds 1` repeats the events of a seed"
    )
    return int(not all(results))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="the number of sequences")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--events", nargs="+", choices=storage.EVENTS, default=list(storage.EVENTS))
    parser.add_argument("--jobs", type=int, default=2, help="concurrent installations, each of which requests 6 GiB")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        return run_inside(options)
    with tempfile.TemporaryDirectory(prefix="kvkeep-disruptions.") as folder:
        image = Path(folder, "image.tar")
        subprocess.run([HERE / "image", program("kvkeepd").parent, f"{IMAGE}:{VERSION}", image], check=True)
        inside = [sys.executable, HERE / "main.py", "--inside", *sys.argv[1:]]
        return subprocess.run([HERE.parent / "with-kubernetes", image, *inside], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
