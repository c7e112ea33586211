"""The questions of kvkeepctl before a deletion count the sessions that it would destroy."""

import os
import pty
import subprocess
from contextlib import ExitStack, suppress

import kvkeep
import pytest
from conftest import layout
from testbed import Kvkeepd, eventually, sizes
from testbed.build import program
from testbed.process import clean_environment


def question(server, command):
    """Returns what a command asks in a terminal, and answers no."""
    outside, inside = pty.openpty()
    os.write(outside, b"no\n")
    words = [program("kvkeepctl"), "--endpoint", server.endpoint, "--timeout-ms", "2min", *command.split()]
    printed = b""
    with subprocess.Popen(words, stdin=inside, stderr=inside, env=clean_environment()):
        os.close(inside)
        # Reading fails once the command has closed the terminal.
        with suppress(OSError):
            while chunk := os.read(outside, 4096):
                printed += chunk
    os.close(outside)
    assert b"nothing was deleted" in printed, printed
    return printed.decode()


@pytest.fixture
def start(tmp_path):
    """Starts empty servers with the same master key, and with the same archive if they get settings for it."""
    key = tmp_path / "key"
    tokens = tmp_path / "tokens"
    config = tmp_path / "kvkeep.toml"
    key.touch(0o600)
    key.write_text("1" * 64)
    tokens.touch(0o600)
    tokens.write_text("".join(f"{tenant} {tenant * 8}\n" for tenant in ("acme", "default")))

    def start(archive=None):
        section = f'[archive]\nurl = "{tmp_path}/archive"\ndelay_ms = 0\n{archive}'
        config.write_text("" if archive is None else section)
        files = ("--key-file", key, "--tokens-file", tokens, "--config", config)
        server = Kvkeepd("--listen", "off", *files, *sizes("256MiB", "256MiB"))
        servers.enter_context(server).start()
        server.ctl("tenant", "set-quota", "acme", "--nvme", "64MiB")
        return server

    with ExitStack() as servers:
        yield start


def save(server, tenant, name, ids, block=64):
    """Saves a different conversation for each id, so that a repeated id leaves a branch."""
    client = kvkeep.Client(server.endpoint, token=tenant * 8, deadline=60, liveness_timeout=60)
    with client.namespace(name, layout(block), "weights") as ns:
        assert ns.ready(60)
        for n, session in enumerate(ids):
            ns.sessions.save(session, [n], [], durability="durable")


def fill(server):
    save(server, "acme", "chat", ["ada", "bob", "bob"])
    save(server, "acme", "code", ["ada"])
    save(server, "default", "chat", ["eve"])
    return server


def wait_for_copies(server, state):
    def states():
        listed = server.ctl("archive", "list", check=False) or {}
        return [(copy["state"], copy["tokens"]) for copy in listed.get("archived_sessions", [])]

    eventually(lambda: states() == [(state, 1)] * 5, 120, f"all copies are {state}", every=0.1)


def assert_counts(server):
    assert " and 3 sessions?" in question(server, "namespace remove acme/chat --force")
    assert " and 4 sessions," in question(server, "encryption delete-keys acme")
    assert ") and 1 branch?" in question(server, "--tenant acme session delete bob -n chat")
    assert "branch" not in question(server, "--tenant acme session delete ada -n chat")


def test_sessions_without_blocks_are_counted(start):
    server = fill(start())
    assert_counts(server)
    assert "keep all sessions?" in question(server, "namespace drop-blocks acme/chat")


def test_idle_sessions_are_counted(start, tmp_path):
    server = fill(start('idle_ms = "1s"'))
    wait_for_copies(server, "only_archived")
    # No session may leave again while it is counted.
    server.stop()
    config = tmp_path / "kvkeep.toml"
    config.write_text(config.read_text().replace('"1s"', '"1h"'))
    server.start()
    asked = question(server, "archive prune --older-than 0s --idle")
    assert "delete 5 sessions that exist only in the archive (5 idle," in asked
    assert_counts(server)


def test_archived_sessions_count_once_before_and_after_the_loss_of_their_cluster(start):
    lost = fill(start(""))
    wait_for_copies(lost, "current")
    assert_counts(lost)
    lost.stop()
    server = start("")
    assert " and 4 sessions," in question(server, "encryption delete-keys acme")
    save(server, "acme", "chat", [])
    assert_counts(server)
    # The archived sessions belong to a namesake with another layout, and would stay.
    save(server, "acme", "code", [], block=128)
    assert " and 0 sessions?" in question(server, "namespace remove acme/code --force")


def test_a_question_says_that_the_archive_cannot_be_read(start, tmp_path):
    server = fill(start(""))
    wait_for_copies(server, "current")
    (tmp_path / "archive").rename(tmp_path / "unmounted")
    assert "at least 3 sessions (the archive cannot be read" in question(server, "namespace remove acme/chat --force")
