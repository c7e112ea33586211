"""Writes dead-ends/, a database of conversations that a gateway with the formats of 0.4 can no longer continue.

KVKEEP_PROGRAMS=FOLDER ops/dev/run --script tests/gateway/write_dead_ends.py
"""

import contextlib
import gzip
import json
import sqlite3

from inputs import user
from limited_engine import words
from programs import Server
from test_context import COMPACT, DEAD_ENDS, TRUNCATE, Talk, noted_turn, started


def main() -> None:
    DEAD_ENDS.mkdir(exist_ok=True)
    with Server() as server, started("llamacpp", server, "--database", server.folder / "chats.db") as (engine, gateway):
        talks = [Talk(gateway, remedy) for remedy in (TRUNCATE, COMPACT, COMPACT)]
        for talk in talks[:2]:
            assert any(talk.send(noted_turn(number))["error"] for number in range(40))
        engine.answer = words(200)
        talks[2].say(user(f"fact0 {words(900)}"))
        assert talks[2].send(user("Thanks."))["error"]
        with contextlib.closing(sqlite3.connect(server.folder / "chats.db")) as database:
            database.execute("VACUUM INTO ?", [str(server.folder / "copy.db")])
        (DEAD_ENDS / "chats.db.gz").write_bytes(gzip.compress((server.folder / "copy.db").read_bytes()))
        (DEAD_ENDS / "requests.json").write_text(json.dumps([talk.options for talk in talks], indent=1) + "\n")


if __name__ == "__main__":
    main()
