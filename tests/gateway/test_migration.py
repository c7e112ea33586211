"""Conversations move from sessions into a database."""

import shutil
import subprocess

import pytest
from databases import Sqlite
from inputs import user
from programs import Gateway, Server, eventually, http
from scripted_engine import MODEL
from test_released import RELEASES, SIZES, restart_with, without_additions
from test_safety import token
from turns import say, texts


@pytest.mark.parametrize("release", RELEASES)
def test_released_conversations_move_at_their_first_use(engine, new_database, release):
    with Server(**SIZES) as server:
        expected = restart_with(server, release, "conversations")
        with Gateway(engine.url, server.endpoint, *new_database().flags) as gateway, gateway.client() as client:
            for path, (released_status, released) in expected["replies"].items():
                status, reply = http(f"{gateway.url}/{path}")
                assert status == released_status, path
                assert status == 404 or without_additions(reply, released) == released, path
            assert server.ctl("session", "list")["sessions"] == []
            server.kill()
            for fields, messages in expected["prompts"]:
                client.responses.create(model=MODEL, **fields)
                assert engine.requests[-1]["messages"] == messages


@pytest.mark.parametrize("state", ["idle", "rebuilt"])
def test_the_command_moves_what_only_the_archive_has_and_may_be_killed(engine, tmp_path, state):
    settings = "[archive]\ndelay_ms = 0\nlist_interval_ms = 200\n"
    (config := tmp_path / "kvkeep.toml").write_text(settings)
    database = Sqlite(tmp_path)
    with Server("--config", config, "--archive", tmp_path / "archive", **SIZES) as server:

        def await_copies(*states):
            def listed():
                return [copy["state"] for copy in server.ctl("archive", "list", check=False)["archived_sessions"]]

            eventually(lambda: listed() == list(states), 120, every=0.3)

        with Gateway(engine.url, server.endpoint) as gateway, gateway.client() as client:
            names = [client.conversations.create(items=user(str(n))).id for n in range(12)]
        await_copies(*["current"] * 12)
        if state == "idle":
            config.write_text(settings + "idle_ms = 1\n")
            server.restart()
            await_copies(*["only_archived"] * 12)
            config.write_text(settings)
        server.lose_memory()
        if state == "rebuilt":
            shutil.rmtree(server.data)
        server.start()
        eventually(lambda: server.ctl("archive", "status", check=False).get("ownership") == "owner", 120, every=0.3)
        with Gateway(engine.url, server.endpoint, *database.flags) as gateway, gateway.client() as client:
            with subprocess.Popen(database.command("migrate", "--endpoint", server.endpoint)) as killed:
                eventually(lambda: database.count("moved"), 120, every=0.005)
                killed.kill()
            database.run("migrate", "--endpoint", server.endpoint)
            database.query("UPDATE jobs SET due_at = 0")
            await_copies()
            server.kill()
            assert [texts(client, name) for name in names] == [[str(n)] for n in range(12)]


def test_a_deleted_conversation_does_not_move_again_from_a_backup_of_its_session(client, engine, server, tmp_path):
    conversation = client.conversations.create(items=user("one")).id
    server.ctl("session", "export", conversation, tmp_path / "file")
    with Gateway(engine.url, server.endpoint, *(database := Sqlite(tmp_path)).flags) as gateway:
        say(gateway.client(), conversation, "two", user="ada")
        database.user("erase", "ada")
        gateway.kill()
        server.ctl("session", "import", tmp_path / "file")
        assert "moved 0" in database.run("migrate", "--endpoint", server.endpoint)
        assert (database.count("threads"), server.ctl("session", "list")["sessions"]) == (0, [])


def test_an_administrator_moves_the_conversations_of_a_tenant(engine, tmp_path):
    flags = ("--tokens-file", tmp_path / "tokens")
    database = Sqlite(tmp_path)
    admin = token(flags[1], "ops", "admin")
    ada = token(flags[1], "ada")
    with Server(*flags) as server, Gateway(engine.url, server.endpoint, *flags) as gateway:
        conversation = gateway.client(ada).conversations.create(items=user("one")).id
        gateway.kill()
        assert "moved 1" in database.run(
            "migrate", "--endpoint", server.endpoint, "--tenant", "ada", KVKEEP_TOKEN=admin
        )
        gateway.start(*database.flags)
        assert texts(gateway.client(ada), conversation) == ["one"]
