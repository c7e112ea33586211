"""Measures the space of a chat in which every tenth answer is regenerated, after 200 and 2,000 turns.

ops/dev/run --script bench/gateway/bench_space.py [--turns 2000] [--resend]
"""

import argparse
import tempfile
from pathlib import Path

from databases import Database, Postgres, Sqlite
from plain_api import serving
from regenerating import chat
from scripted_engine import ScriptedEngine


def measure(database: Database, turns: int, resends: bool) -> None:
    with ScriptedEngine() as engine, serving(engine, database) as api:
        engine.context = 4096
        empty = database.size()
        sizes = []
        for turn, _ in enumerate(chat(api, turns, resends, truncation="auto"), 1):
            if turn in (turns // 10, turns):
                sizes.append(database.size() - empty)
                print(f"{database.kind}, {turn} turns: {sizes[-1]} bytes, {api.gateway.cpu_seconds()} s of CPU")
        print(f"{database.kind}: {sizes[1] / sizes[0]:.1f} times the space")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=2000)
    parser.add_argument("--resend", action="store_true", help="send the whole history instead of an id")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, Postgres() as postgres:
        for each in (Sqlite(Path(folder)), postgres.new_database()):
            measure(each, args.turns, args.resend)
