"""What the gateway of each release has stored opens whole. tests/compatibility/data/write_gateway.py writes the fixtures."""

import contextlib
import hashlib
import json
import os
import shutil
import subprocess
import time

import pytest
from compatibility.release_list import since
from llama_stack import ONE_SLOT, Answer, Stack, ask
from plain_api import files_in, serving
from programs import REPOSITORY, Gateway, Server, eventually, http
from scripted_connector import connect, stored
from scripted_engine import MODEL
from test_file_owners import assert_erases
from tiny_models import write_model

DATA = REPOSITORY / "tests/compatibility/data"
RELEASES = since("0.3.0")
LATER_RELEASES = since("0.4.0")
# tests/compatibility/future-clock sets these seconds since 1970.
EARLIEST_TIME = int(os.environ.get("KVKEEP_TEST_EARLIEST_TIME", "0"))
SIZES = {"dram": "64MiB", "nvme": "64MiB"}
# The kind of model, the build and its flags.
LLAMA_FIXTURES = {
    "plain": ("plain", "oldest"),
    "hybrid": ("hybrid", "oldest"),
    "window": ("window", "oldest"),
    "newest-hybrid": ("hybrid", "newest"),
    "newest-window": ("window", "newest"),
    "newest-swa-full": ("window", "newest", "--swa-full"),
}


def unpack(release, name, folder):
    """Returns the description of the fixture."""
    subprocess.run(["tar", "-xzf", DATA / release / f"{name}.tar.gz", "-C", folder], check=True)
    return json.loads((folder / "expected.json").read_text())


def restart_with(server, release, name):
    """Replaces the server's data with a fixture, and returns its description."""
    server.lose_memory()
    shutil.rmtree(server.data)
    expected = unpack(release, name, server.folder)
    server.start()
    return expected


def without_additions(value, released):
    if isinstance(value, dict) and isinstance(released, dict):
        return {name: without_additions(value[name], released[name]) for name in value.keys() & released.keys()}
    if isinstance(value, list) and isinstance(released, list) and len(value) == len(released):
        return list(map(without_additions, value, released))
    return value


def last_prompt(engine):
    """Skips the requests for one token, with which the gateway warms the cache in the background."""
    return next(request["messages"] for request in reversed(engine.requests) if request.get("max_tokens") != 1)


def assert_reads_the_same(gateway, expected):
    for path, (released_status, released) in expected["replies"].items():
        status, reply = http(f"{gateway.url}/{path}")
        assert status == released_status, path
        assert status == 404 or without_additions(reply, released) == released, path


def assert_continues(client, engine, expected):
    for fields, messages in expected["prompts"]:
        response = client.responses.create(model=MODEL, **fields)
        assert last_prompt(engine) == messages
        assert client.responses.retrieve(response.id).output_text == "re: Go on."
        assert response.created_at >= EARLIEST_TIME, "the gateway does not see the shifted clock"


def assert_branches_and_erases(api, engine, database, expected):
    assert without_additions(api.export("cy"), expected["export"]) == expected["export"]
    eventually(lambda: max(map(len, database.texts())) < 4096, every=0.2)
    items = database.count("items")
    for fields in expected["regenerations"]:
        api.call("responses", fields)
        assert last_prompt(engine) == expected["prompt"]
    assert database.count("items") == items + 4
    api.delete("users/cy")
    assert b"Question" not in database.everything()
    assert_erases(api, database, expected["own"], expected["others"])


@pytest.mark.parametrize("release", RELEASES)
def test_conversations_and_responses_read_the_same_and_continue(engine, release):
    with Server(**SIZES) as server:
        expected = restart_with(server, release, "conversations")
        with Gateway(engine.url, server.endpoint) as gateway, gateway.client() as client:
            assert_reads_the_same(gateway, expected)
            assert_continues(client, engine, expected)


@pytest.mark.parametrize("protection", ["plain", "encrypted"])
@pytest.mark.parametrize("release", LATER_RELEASES)
def test_a_database_reads_the_same_and_continues(engine, server, new_database, tmp_path, release, protection):
    database = new_database()
    expected = unpack(release, f"{database.kind}-{protection}", tmp_path)
    database.read_from(tmp_path / "database")
    key = ("--key-file", tmp_path / "master-key") if protection == "encrypted" else ()
    for words, released in expected["commands"]:
        assert without_additions(database.user(*words, *key), released) == released, words
    # The recorded times must not depend on today's date.
    database.query("UPDATE jobs SET due_at = 0")
    age_ms = int(1000 * (time.time() - (tmp_path / "expected.json").stat().st_mtime))
    database.query(f"UPDATE held_sessions SET expires_at = expires_at + {age_ms}")
    with connect(server, tmp_path.name) as namespace:
        for session in (expected["erased_session"], expected["held_session"]):
            namespace.sessions.open(session)
        with Gateway(engine.url, server.endpoint, *database.flags, *key) as gateway, gateway.client() as client:
            assert_reads_the_same(gateway, expected)
            threads = database.count("threads")
            client.responses.create(model=MODEL, **expected["resent"])
            assert database.count("threads") == threads, "a resent history continues its thread"
            assert_continues(client, engine, expected)
            eventually(lambda: list(stored(namespace)) == [expected["held_session"]], 120)
            assert http(f"{gateway.url}/users/{expected['holder']}", method="DELETE")[1]["files"] == 1
            eventually(lambda: not stored(namespace), 120)


@pytest.mark.parametrize("protection", ["plain", "encrypted"])
def test_the_first_schema_gains_the_owners_of_files_and_frees_its_space(engine, new_database, tmp_path, protection):
    database = new_database()
    expected = unpack("../schemas/1", f"{database.kind}-{protection}", tmp_path)
    database.read_from(tmp_path / "database")
    key = ("--key-file", tmp_path / "master-key") if protection == "encrypted" else ()
    assert files_in(database.user("export", "ada", *key)) == expected["own"]
    assert database.count("kvkeep_schema") == 1
    assert max(map(len, database.texts())) > 300_000
    with serving(engine, database, *key) as api:
        assert_branches_and_erases(api, engine, database, expected)


@pytest.mark.parametrize("protection", ["plain", "encrypted"])
@pytest.mark.parametrize("release", since("0.5.0"))
def test_a_database_keeps_its_shared_history_and_the_owners_of_files(
    engine, new_database, tmp_path, release, protection
):
    database = new_database()
    expected = unpack(release, f"schema/{database.kind}-{protection}", tmp_path)
    database.read_from(tmp_path / "database")
    key = ("--key-file", tmp_path / "master-key") if protection == "encrypted" else ()
    assert database.count("thread_branches") > 0
    assert files_in(database.user("export", "ada", *key)) == expected["own"]
    with serving(engine, database, *key) as api:
        assert_branches_and_erases(api, engine, database, expected)


@contextlib.contextmanager
def continuing(folder, release, name, flags):
    """Yields the stack, its answer after a fixture, and that of the engine from its own cache."""
    kind, build, *_ = LLAMA_FIXTURES[name]
    model = write_model(folder / f"{name}.gguf", kind)
    # Blocks belong to the build that computed them. The processor may be another one, which rounds differently.
    with Stack(model, (*ONE_SLOT, *flags), ["--probe-tolerance", "0.05"], build=build, **SIZES) as stack:
        stack.gateway.kill()
        expected = restart_with(stack.server, release, f"llama-{name}")
        assert hashlib.sha256(model.read_bytes()).hexdigest() == expected["weights"], "tiny_models.py has changed"
        stack.gateway.start()
        answer = ask(stack.gateway, expected["messages"])
        released = Answer(*expected["answer"])
        answer.assert_computed_like(released)
        yield stack, answer, released


@pytest.mark.parametrize("name", [name for name in LLAMA_FIXTURES if "swa-full" not in name])
@pytest.mark.parametrize("release", RELEASES)
def test_llama_continues_from_the_stored_blocks(tmp_path, release, name):
    with continuing(tmp_path, release, name, ()) as (stack, answer, released):
        assert answer.cached_tokens == released.cached_tokens
        assert (stack.stop_gateway(), list(stack.namespaces())) == ([], [name])


@pytest.mark.parametrize("release", LATER_RELEASES)
def test_llama_continues_from_full_windows(tmp_path, release):
    with continuing(tmp_path, release, "newest-swa-full", ("--swa-full",)) as (stack, answer, released):
        assert (answer.cached_tokens, stack.stop_gateway()) == (released.cached_tokens, [])


@pytest.mark.parametrize("flags", [(), ("--swa-full",)])
def test_windows_that_may_be_spoiled_are_explained_misses(tmp_path, flags):
    with continuing(tmp_path, "0.3.0", "newest-swa-full", flags) as (stack, answer, _):
        [warning] = stack.stop_gateway()
        assert (answer.cached_tokens, "wrong results of this build with --swa-full" in warning) == (0, True)
