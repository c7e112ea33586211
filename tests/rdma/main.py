"""Tests RDMA within the guest that tests/rdma/run starts."""

import argparse
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import cards
import commands
import rounds
from servers import SETTINGS, Server
from testbed import program
from testbed.cluster import Cluster

PARTS = ["device", "rounds", "doctor"]
SLOW_PARTS = ["bench"]


@contextmanager
def two_nodes() -> Iterator[tuple[Cluster, list[Server]]]:
    # Fills the page cache, because a node that waits for the host's files can miss heartbeats.
    subprocess.run(["cat", program("kvkeepd")], stdout=subprocess.DEVNULL, check=True)
    with Cluster(SETTINGS) as cluster:
        try:
            yield cluster, [Server(cluster, host) for host in cards.CARDS]
        finally:
            for log in cluster.folder.glob("*.log"):
                shutil.copyfile(log, f"/run/job/{log.name}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device-tests", required=True, help="the compiled tests of kvstore/verbs")
    parser.add_argument("--rounds", type=int, default=len(rounds.FAULTS), help="default: one for each fault")
    parser.add_argument("--only", choices=PARTS + SLOW_PARTS, nargs="+", default=PARTS)
    options = parser.parse_args()
    cards.create()
    if "device" in options.only:
        subprocess.run([options.device_tests, "--test-threads=1", "--color=never"], check=True)
    if {"rounds", "doctor"} & set(options.only):
        with two_nodes() as (cluster, servers):
            if "rounds" in options.only:
                rounds.play(servers, options.rounds)
            if "doctor" in options.only:
                commands.doctor(cluster, *servers)
    if "bench" in options.only:
        commands.bench()
    print(f"PASSED: {', '.join(options.only)}")


if __name__ == "__main__":
    main()
