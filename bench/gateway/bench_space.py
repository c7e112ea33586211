"""Measures the space of a chat in which every tenth answer is regenerated, after 200 and 2,000 turns.

ops/dev/run --script bench/gateway/bench_space.py [--turns 2000] [--resend]
"""

import argparse
import tempfile
from collections.abc import Iterator
from pathlib import Path

from databases import Database, Postgres, Sqlite
from inputs import user
from plain_api import PlainApi, serving
from scripted_engine import ScriptedEngine


def chat(api: PlainApi, turns: int, resends: bool, **fields: object) -> Iterator[dict]:
    """Yields the response with which each turn ends."""
    history = []
    last = None
    for turn in range(1, turns + 1):
        question = user(f"Question {turn}: " + "word " * 30)
        for _ in range(2 if turn % 10 == 0 else 1):
            response = api.ask(history + question, **fields) if resends else api.ask(question, last, **fields)
        history += question + response["output"]
        last = response
        yield response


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
