"""The list of namespaces, and what a namespace says about its weights."""

import os
import uuid
from pathlib import Path

import kvkeep
import pytest
from conftest import Server, layout


def test_namespaces_are_listed_without_registering_one(own: Server) -> None:
    client = own.client(liveness_timeout=5)
    assert client.namespaces() == []
    with client.namespace("chat", layout(), "first") as ns:
        assert ns.ready(30) and ns.update_weights("second")
        # Token ids are stored in a namespace of the server.
        ns.sessions.open("s")
        ns.sessions.append("s", [], from_block=0, token_ids=[1, 2, 3], from_token=0)
    expected = [{"name": "chat", "fingerprint": layout().fingerprint, "weights_id": "second", "weights_version": 2}]
    assert client.namespaces() == expected
    if (child := os.fork()) == 0:
        try:
            os._exit(client.namespaces() != expected)
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0


def test_a_list_fails_if_the_server_is_missing_or_silent(own: Server, tmp_path: Path) -> None:
    with pytest.raises(kvkeep.Error) as missing:
        kvkeep.Client(f"unix:{tmp_path}/s").namespaces()
    assert missing.value.kind == "unreachable"
    own.stop()
    with pytest.raises(kvkeep.Error) as silent:
        own.client().namespaces(timeout=0.2)
    assert silent.value.kind == "late"


def test_a_list_starts_a_private_server(tmp_path: Path) -> None:
    assert kvkeep.Client(f"local:{tmp_path}/kv?dram=64MiB&nvme=64MiB&idle=1").namespaces(timeout=60) == []


def test_stale_weights_name_the_current_ones(server: Server) -> None:
    client, name = server.client(liveness_timeout=5), uuid.uuid4().hex
    with client.namespace(name, layout(), "first") as first, client.namespace(name, layout(), "second") as second:
        assert first.ready(30)
        with pytest.raises(kvkeep.Error) as stale:
            second.ready(30)
    assert (stale.value.kind, stale.value.context["theirs"]) == ("stale_weights", "first")


def test_the_first_value_of_a_note_lasts_until_the_weights_change(ns: kvkeep.Namespace) -> None:
    assert ns.note("owner") is None
    assert [ns.note("owner", "a"), ns.note("owner", "b"), ns.note("owner")] == ["a", "a", "a"]
    assert ns.update_weights("other")
    assert [ns.note("owner"), ns.note("owner", "b")] == [None, "b"]
