"""Deletions, erasures and restarts on a small file system that is full."""

import contextlib
import os
import random
import subprocess
from pathlib import Path

import pytest
from databases import Postgres, PostgresDatabase, Sqlite
from inputs import user
from plain_api import PlainApi, texts_of
from programs import Gateway, eventually, http
from testbed import Process


class SmallDisk(Process):
    """Is mounted in a namespace of its own, which ends with the process."""

    def __init__(self, mebibytes):
        if subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
            pytest.skip("no right to mount a small file system")
        super().__init__(ready="mounted")
        self.folder = self.temporary_folder()
        mount = f"mount -t tmpfs -o size={mebibytes}m disk {self.folder} && echo mounted && exec sleep 3600"
        self.flags = ["unshare", "--mount", "sh", "-c", mount]
        self.start_or_close()
        self.outside = Path(f"/proc/{self.process.pid}/root{self.folder}")

    def run(self, program, *args):
        enter = ["nsenter", "--mount", "--target", self.process.pid]

        class Inside(program):
            def command(self):
                return [*enter, *super().command()]

        return Inside(*args)

    def fill(self):
        with (self.outside / "filler").open("ab", buffering=0) as file, contextlib.suppress(OSError):
            while file.write(bytes(1 << 20)):
                pass


def write_until_refused(api, size):
    rng = random.Random(size)
    stored = []
    while True:
        status, reply = http(f"{api.gateway.url}/conversations", {"items": user(rng.randbytes(size // 2).hex())})
        if status != 200:
            assert (status, reply["error"]["code"]) == (507, "store_full")
            return stored
        stored.append(reply["id"])


def test_sqlite_deletes_more_than_its_reserve_and_restarts_on_a_disk_that_another_program_has_filled(engine):
    with SmallDisk(96) as disk, disk.run(Gateway, engine.url, "unix:/nothing", *Sqlite(disk.folder).flags) as gateway:
        api = PlainApi(gateway)
        kept = api.conversation(items=user("kept", "private item"))
        file = api.upload("private " * 1_000_000)
        talk = api.conversation(items=user("private " * 1_200_000))
        response = api.ask("private")
        api.conversation(items=user(*(f"{n} " + "private " * 400 for n in range(2500))), user="ada")
        item = api.listed(f"conversations/{kept}/items")[1]["id"]
        # An erasure empties the log, whose space a deletion could otherwise use.
        api.delete("users/nobody")
        gateway.kill()
        (disk.outside / "database/chats.db-shm").unlink()
        disk.fill()
        gateway.start()
        write_until_refused(api, 20_000)
        assert http(gateway.url.replace("/v1", "/ready"))[0] == 503
        paths = [f"conversations/{kept}/items/{item}", f"responses/{response['id']}", f"files/{file}"]
        for path in (*paths, f"conversations/{talk}", "users/ada"):
            api.delete(path)
        assert b"private" not in Sqlite(disk.outside).everything()
        api.ask("new " * 100_000, conversation=kept)
        assert texts_of(api.listed(f"conversations/{kept}/items"))[0] == "kept"
        eventually(lambda: http(gateway.url.replace("/v1", "/ready"))[0] == 200)


def test_sqlite_that_has_filled_its_disk_takes_as_much_again_after_deletions(engine):
    with SmallDisk(14) as disk, disk.run(Gateway, engine.url, "unix:/nothing", *Sqlite(disk.folder).flags) as gateway:
        api = PlainApi(gateway)
        large = write_until_refused(api, 300_000)
        write_until_refused(api, 20_000)
        gateway.restart()
        for talk in large:
            api.delete(f"conversations/{talk}")
        assert len(write_until_refused(api, 100_000)) >= 2.5 * len(large) > 25


def test_postgres_erases_and_the_gateway_restarts_while_the_disk_of_the_tables_is_full(engine):
    with SmallDisk(24) as disk, disk.run(Postgres) as postgres:
        (disk.outside / "tables").mkdir()
        os.chown(disk.outside / "tables", postgres.folder.stat().st_uid, -1)
        postgres.query("postgres", f"CREATE TABLESPACE small LOCATION '{disk.folder}/tables'")
        postgres.query("postgres", "CREATE DATABASE chats TABLESPACE small")
        database = PostgresDatabase(postgres, "chats")
        with Gateway(engine.url, "unix:/nothing", *database.flags) as gateway:
            api = PlainApi(gateway)
            talks = [api.conversation(items=user(f"private {n}"), user="ada") for n in range(100)]
            file = api.upload("private")
            disk.fill()
            write_until_refused(api, 50_000)
            gateway.restart()
            for path in (f"files/{file}", f"conversations/{talks[0]}", "users/ada"):
                api.delete(path)
            assert b"private" not in database.everything()
