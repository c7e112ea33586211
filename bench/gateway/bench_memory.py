"""The gateway's peak memory above the idle process, as a multiple of --max-buffered-bytes, for each load and store.

PROFILE=release ops/dev/run --script bench/gateway/bench_memory.py [LIMIT_IN_MIB [LOAD...]]
"""

import sys

from databases import Postgres, Sqlite
from memory_loads import LOADS, peak_ratio
from programs import Server

CROWD = 200


def main(limit: str = "32", *names: str) -> None:
    print(f"{'':<22}{'KVKeep':>12}{'SQLite':>12}{'PostgreSQL':>12}")
    with Server(dram="1GiB", nvme="4GiB") as server, Postgres() as postgres:
        for name in names or LOADS:
            print(f"{name:<22}", end="")
            # With a folder for slots, the gateway translates these.
            slots = ["--slot-dir", server.temporary_folder()] * name.startswith("Anthropic")
            stores: list[list[str]] = [[], Sqlite(server.temporary_folder()).flags, postgres.new_database().flags]
            for flags in stores:
                works = flags or "document" not in name
                ratio = works and peak_ratio(name, int(limit), server.endpoint, *flags, *slots, crowd=CROWD)
                print(f"{ratio:12.2f}" if works else " " * 12, end="")
            print(flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
