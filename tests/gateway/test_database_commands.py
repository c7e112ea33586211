"""Operators' commands with a wrong target, and erasures during a backup."""

import contextlib
import os
import sqlite3
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from databases import Sqlite
from programs import Gateway, Server, eventually, http
from test_released import unpack
from test_responses import ask
from test_safety import token

OF_TENANT = [("list",), ("list", "ada"), ("show", "ada"), ("export", "ada")]
READING = [*OF_TENANT, ("erasures",)]


def contents(database):
    """pg_dump begins and ends with a random key."""
    return [line for line in database.everything().splitlines() if b"restrict " not in line]


def test_commands_refuse_another_programs_database_and_leave_it_alone(server, new_database, tmp_path):
    database = new_database()
    if database.kind == "sqlite":
        database.path.parent.mkdir()
    database.query("CREATE TABLE orders (id BIGINT)")
    (tmp_path / "erasures").touch()
    before = contents(database)
    for words in [*READING, ("erase", "ada"), ("erase-again", tmp_path / "erasures")]:
        assert "no gateway has used" in database.refusal("user", *words)
    assert "no gateway has used" in database.refusal("migrate", "--endpoint", server.endpoint)
    assert contents(database) == before


def test_erasing_a_mistyped_user_prints_a_warning(engine, server, new_database):
    database = new_database()
    with Gateway(engine.url, server.endpoint, *database.flags) as gateway:
        ask(gateway.client(), "one", user="ada")
    for name in ("adda", "ada"):
        erased = subprocess.run(database.command("user", "erase", name), text=True, capture_output=True, check=True)
        assert ("had no conversation" in erased.stderr) == (name == "adda")


def test_commands_refuse_a_mistyped_or_forgotten_tenant(engine, new_database, tmp_path):
    database = new_database()
    flags = ("--tokens-file", tmp_path / "tokens")
    admin = token(flags[1], "operators", "admin")
    key = token(flags[1], "acme")
    with Server(*flags) as server, Gateway(engine.url, server.endpoint, *flags, *database.flags) as gateway:
        ask(gateway.client(key), "one", user="ada")
        for words in [*OF_TENANT, ("erase", "ada")]:
            assert "tenant acne" in database.refusal("user", *words, "--tenant", "acne")
            assert "tenant default" in database.refusal("user", *words)
        migrate = ("migrate", "--endpoint", server.endpoint, "--tenant", "acne")
        assert "no such tenant" in database.refusal(*migrate, KVKEEP_TOKEN=admin)
    assert database.user("erasures") == []
    assert [database.user("erase", "ada", "--tenant", "acme")[0]["conversations"] for _ in range(2)] == [1, 0]


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_reading_changes_nothing_and_no_user_command_changes_the_key(
    engine, server, new_database, tmp_path, is_encrypted
):
    database = new_database()
    old = os.urandom(32).hex()
    for name, keys in {"old": old, "new": f"{os.urandom(32).hex()}\n{old}"}.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(keys)
    flags = ("--key-file", tmp_path / "old") if is_encrypted else ()
    with Gateway(engine.url, server.endpoint, *database.flags, *flags) as gateway:
        response = ask(gateway.client(), "one", user="ada")
        backup = database.backup()
        before = contents(backup)
        for words in READING:
            assert backup.user(*words, "--key-file", tmp_path / "new") == database.user(*words, *flags)
        assert contents(backup) == before
        database.user("erase", "bob", "--key-file", tmp_path / "new")
        gateway.restart()
        assert gateway.client().responses.retrieve(response.id) == response


def test_neither_reading_nor_a_refused_erasure_upgrades_a_database(new_database, tmp_path):
    database = new_database()
    unpack("0.4.0", f"{database.kind}-plain", tmp_path)
    database.read_from(tmp_path / "database")
    for words in READING:
        database.user(*words)
    database.refusal("user", "erase", "ada", "--tenant", "acne")
    assert database.count("kvkeep_schema") == 1


def test_only_erasures_wait_for_a_backup(engine, server, tmp_path):
    database = Sqlite(tmp_path)
    with (
        Gateway(engine.url, server.endpoint, *database.flags, "--database-connections", 2) as gateway,
        ThreadPoolExecutor(4) as pool,
        contextlib.closing(sqlite3.connect(database.path)) as backup,
    ):
        client = gateway.client()
        for name in "abcd":
            ask(client, "confidential", user=name)
        backup.execute("BEGIN")
        backup.execute("SELECT count(*) FROM threads").fetchall()
        requests = [pool.submit(http, f"{gateway.url}/users/{name}", method="DELETE") for name in "abc"]
        command = pool.submit(subprocess.call, database.command("user", "erase", "d"))
        eventually(lambda: database.count("threads") == 0)
        for _ in range(10):
            ask(client, "meanwhile", user="bob")
        assert not any(erasure.done() for erasure in [*requests, command])
        backup.close()
        assert [request.result()[0] for request in requests] == [200] * 3
        assert command.result() == 0
        assert b"confidential" not in database.everything()
