"""Measures the CPU time and the space of stored conversations, with an engine that answers at once.

PROFILE=release ops/dev/run --script bench/gateway/bench_database.py [turns] [returns] [length] [resent] [scale] [--stores ...]
"""

import argparse
import contextlib
import json
import random
import sqlite3
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from databases import Postgres, Sqlite
from inputs import user
from programs import Gateway, Server
from scripted_engine import MODEL, ScriptedEngine

MESSAGE_BYTES = 500
TURNS = 10
CONTEXT_BYTES = 128_000


class Site(contextlib.ExitStack):
    def __init__(self, store: str) -> None:
        super().__init__()
        self.engine = self.enter_context(ScriptedEngine())
        self.server = self.enter_context(Server())
        self.postgres = self.enter_context(Postgres()) if store == "postgres" else None
        self.database = self.postgres and self.postgres.new_database()
        if store == "sqlite":
            self.database = Sqlite(Path(self.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp"))))
        flags = self.database.flags if self.database else ()
        self.gateway = self.enter_context(Gateway(self.engine.url, self.server.endpoint, *flags))
        self.connection = HTTPConnection(self.gateway.host, 8100)
        self.sent = 0

    def call(self, path: str, method: str = "POST", **body: object) -> Any:
        self.connection.request(method, f"/v1/{path}", json.dumps(body).encode())
        reply = json.load(self.connection.getresponse())
        assert not reply.get("error"), reply
        return reply

    def turn(self, **fields: Any) -> Any:
        self.engine.say(message())
        reply = self.call("responses", **{"model": MODEL, "input": message()} | fields)
        self.sent += sum(int(headers["Content-Length"]) for headers in self.engine.headers)
        del self.engine.requests[:], self.engine.headers[:]
        return reply

    def chat(self, name: str, turns: int = TURNS) -> None:
        conversation = self.call("conversations")["id"]
        for _ in range(turns):
            self.turn(conversation=conversation, user=name)

    def size(self) -> int:
        if self.database:
            return int(self.database.size())
        return sum(each["nvme_bytes"] for each in self.server.ctl("namespace", "list")["namespaces"])

    @contextlib.contextmanager
    def cpu(self, count: int) -> Iterator[dict[str, float]]:
        """Fills in the milliseconds of each program for one of `count` operations."""

        def clocks() -> dict[tuple[str, int], float]:
            found = {}
            postgres = [("postgres", pid) for pid in self.postgres.pids()] if self.postgres else []
            for name, pid in [("gateway", self.gateway.process.pid), ("kvkeepd", self.server.process.pid), *postgres]:
                with contextlib.suppress(OSError):
                    # What clock_getcpuclockid returns.
                    found[name, pid] = time.clock_gettime(~pid << 3 | 2)
            return found

        before = clocks()
        spent = dict.fromkeys(("gateway", "postgres", "kvkeepd"), 0.0)
        yield spent
        for key, seconds in clocks().items():
            spent[key[0]] += 1000 * (seconds - before.get(key, 0)) / count


def message() -> str:
    return random.randbytes(MESSAGE_BYTES // 2).hex()


def turns(store: str, chats: int = 200) -> None:
    with Site(store) as site:
        site.chat("first")
        empty = site.size()
        with site.cpu(chats * TURNS) as spent:
            for number in range(chats):
                site.chat(f"user {number}")
        middle = site.size()
        for number in range(3 * chats):
            site.chat(f"other {number}", 1)
        long = (middle - empty) / chats
        short = (site.size() - middle) / (3 * chats)
    each = (long - short) / (TURNS - 1)
    print(f"{store}: {rate(spent)}")
    print(f"{store}: {each:.0f} bytes per turn, and {short - each:.0f} per conversation with a new user")


def returns(store: str, chats: int = 200) -> None:
    """As `turns`, with pauses after which the gateway asks KVKeep to load the KV cache."""
    with Site(store) as site:
        conversations = [site.call("conversations")["id"] for _ in range(chats)]
        spent: Counter[str] = Counter()
        for _ in range(TURNS):
            time.sleep(5)
            with site.cpu(chats * TURNS) as share:
                for conversation in conversations:
                    site.turn(conversation=conversation, user=conversation)
            spent.update(share)
    print(f"{store}, after a pause: {rate(spent)}")


def rate(spent: Mapping[str, float]) -> str:
    shares = ", ".join(f"{name} {ms:.2f}" for name, ms in spent.items())
    return f"{1000 / sum(spent.values()):.0f} turns per CPU-second (ms per turn: {shares})"


def length(store: str, count: int = 100) -> None:
    with Site(store) as site:
        site.engine.context = CONTEXT_BYTES
        done = 0
        options = {"conversation": site.call("conversations")["id"], "truncation": "auto"}
        for turn in (500, 5000):
            for _ in range(turn - count - done):
                site.turn(**options)
            site.sent = 0
            done = turn
            with site.cpu(count) as spent:
                for _ in range(count):
                    site.turn(**options)
            print(f"{store}: turn {turn}: {sum(spent.values()):.2f} ms, {site.sent // count} bytes to the engine")


def resent(store: str) -> None:
    for style in ("id", "items", "references"):
        with Site(store) as site:
            empty = site.size()
            history = []
            previous = None
            for _ in range(100):
                history += user(message())
                reply = site.turn(previous_response_id=previous) if style == "id" else site.turn(input=history)
                history += [{"id": item["id"]} if style == "references" else item for item in reply["output"]]
                previous = reply["id"]
            print(f"{store}: 100 turns by {style}: {site.size() - empty} bytes")


def fill(site: Site, count: int) -> None:
    """Adds conversations of one short turn, each with its own user, in SQL. Their keys are as random as real ones."""
    key = "uuid_send(gen_random_uuid())" if site.postgres else "randomblob(16)"
    digest = f"'\\x00'::bytea || {key}" if site.postgres else f"CAST(x'00' || {key} AS BLOB)"
    body = "repeat('x', 192)::bytea" if site.postgres else "zeroblob(192)"
    numbers = f"WITH RECURSIVE n(i) AS (SELECT {-2 * count} UNION ALL SELECT i + 1 FROM n WHERE i < -1)"
    statements = f"""
        {numbers} INSERT INTO texts SELECT i, {digest}, {body} FROM n;
        INSERT INTO threads SELECT id, {key}, 'default', 0, NULL, id, {key}, '{{}}' FROM texts WHERE id < {-count};
        INSERT INTO items SELECT id / 2 - {count + 1}, -id % 2, {key}, id, true, false FROM texts WHERE id < 0;
        INSERT INTO responses SELECT {key}, id, 1, 2, id, NULL, '{{}}', '{{}}' FROM threads WHERE id < 0;
        INSERT INTO end_users SELECT 'default', name, id, 0 FROM threads WHERE id < 0 ORDER BY name;
        INSERT INTO thread_users SELECT name, id, 0 FROM threads WHERE id < 0 ORDER BY name"""
    assert site.database, "this measure needs a database"
    site.chat("first")
    site.gateway.stop()
    if site.postgres:
        for statement in (statements, "VACUUM ANALYZE", "CHECKPOINT"):
            site.database.query(statement)
    else:
        with contextlib.closing(sqlite3.connect(site.database.path)) as connection:
            connection.executescript(f"PRAGMA journal_mode = OFF; PRAGMA cache_size = -1000000; {statements}")
    site.gateway.start()
    site.connection.close()


def scale(store: str, users: int = 20) -> None:
    with Site(store) as small, Site(store) as large:
        sites = {100_000: small, 1_000_000: large}
        samples: dict[tuple[str, int], list[float]] = {}
        for count, site in sites.items():
            fill(site, count)
        # The two take turns, so that other work on the machine affects both.
        for what in ("a turn", "an erasure"):
            for batch in range(7):
                for count, site in sites.items():
                    with site.cpu(users * TURNS if what == "a turn" else users) as spent:
                        for name in (f"{batch}-{number}" for number in range(users)):
                            site.chat(name) if what == "a turn" else site.call(f"users/{name}", "DELETE")
                    samples.setdefault((what, count), []).append(spent["gateway"] + spent["postgres"])
    for (what, count), times in samples.items():
        print(f"{store}: {what} among {count} conversations: {statistics.median(times):.2f} ms")


if __name__ == "__main__":
    measures = {measure.__name__: measure for measure in (turns, returns, length, resent, scale)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("measures", nargs="+", choices=measures)
    parser.add_argument(
        "--stores", nargs="+", choices=["sessions", "sqlite", "postgres"], default=["sqlite", "postgres"]
    )
    flags = parser.parse_args()
    for name in flags.measures:
        for store in flags.stores:
            measures[name](store)
