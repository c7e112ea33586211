"""The list of namespaces, and what a namespace says about its weights."""

import asyncio
import os
import uuid
from pathlib import Path

import kvkeep
import pytest
from conftest import Server, blocks, layout, prefix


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
    own.pause()
    with pytest.raises(kvkeep.Error) as silent:
        own.client().namespaces(timeout=0.2)
    assert silent.value.kind == "late"


def test_a_list_starts_a_private_server(tmp_path: Path) -> None:
    assert kvkeep.Client(f"local:{tmp_path}/kv?dram=64MiB&nvme=64MiB&idle=1").namespaces(timeout=60) == []


NAMES = [
    "Qwen/Qwen3-8B",
    "Qwen/Qwen3-8B@0123456789ab",
    "/models/Llama-3.1-8B//vllm-0.35",
    "transformers/HuggingFaceTB/SmolLM2-135M-Instruct/0123456789ab",
    "sglang/zai/GLM-5/kv/ba9876543210",
    "sglang/zai/GLM-5/draft/ba9876543210",
]


def test_a_name_is_completed_unless_it_is_ambiguous_or_unknown(own: Server) -> None:
    client = own.client(liveness_timeout=5)

    def refusal(name: str) -> tuple[str, list[str]]:
        with pytest.raises(kvkeep.Error) as refused:
            client.namespace(name)
        names = refused.value.context.get("candidates") or refused.value.context.get("namespaces", "")
        assert names in str(refused.value) and "\x1b" not in str(refused.value)
        return refused.value.kind, names.split(", ")

    def create(names: list[str]) -> None:
        for name in names:
            with client.namespace(name, layout(), "weights") as ns:
                assert ns.ready(30)

    assert refusal("chat") == ("unknown_namespace", [""])
    create(NAMES)
    short = {
        "/models/Llama-3.1-8B/": 2,
        "HuggingFaceTB/SmolLM2-135M-Instruct": 3,
        "smollm2-135m-instruct": 3,
        "GLM-5/kv": 4,
    }
    for name, meant in [*((name, name) for name in NAMES), *((name, NAMES[n]) for name, n in short.items())]:
        with client.namespace(name) as ns:
            assert ns.name == meant
    assert refusal("Qwen3-8B") == ("invalid_argument", NAMES[:2])
    assert refusal("zai/GLM-5") == ("invalid_argument", sorted(NAMES[4:]))
    for name in ("SmolLM2", "", "/", "\x1b[2J"):
        assert refusal(name) == ("unknown_namespace", sorted(NAMES))
    assert len(client.namespaces()) == len(NAMES)
    create([f"z{n}" for n in range(16)])
    assert refusal("chat")[1][20:] == ["and 2 more"]


def test_the_name_alone_gives_the_stored_layout_weights_blocks_and_sessions(server: Server) -> None:
    groups = [kvkeep.Group(16, 4096), kvkeep.Group(32, ("up_to", 99), rule=("window", 64), ranks=2)]
    stored = layout(groups=groups, hash_seed="7", tp=2, prefill_us_per_token=9)
    keys = prefix(1)
    written = blocks(1, 4096)
    read = [bytearray(4096)]
    client = server.client(liveness_timeout=5)
    with server.namespace(stored) as engine:
        assert engine.update_weights("second") and engine.put_from(keys, written).kept == 1
        engine.sessions.open("bob")
        engine.sessions.append("bob", [], from_block=0, token_ids=[1, 2, 3], from_token=0)
        name = engine.name
    with asyncio.run(asyncio.to_thread(client.namespace, name)) as ns:
        assert ns.sessions.tokens("bob").ids == [1, 2, 3]
        assert isinstance(ns.layout, kvkeep.KvLayout) and ns.layout == stored
        assert ns.get_into(keys, read).hits == 1 and read == written
    with pytest.raises(TypeError, match="both layout and weights_id"):
        client.namespace(name, stored)


def test_stale_weights_name_the_current_ones(server: Server) -> None:
    client = server.client(liveness_timeout=5)
    name = uuid.uuid4().hex
    with client.namespace(name, layout(), "first") as first, client.namespace(name, layout(), "second") as second:
        assert first.ready(30)
        with pytest.raises(kvkeep.Error) as stale:
            second.ready(30)
    assert (stale.value.kind, stale.value.context["theirs"]) == ("stale_weights", "first")


def test_an_engine_that_does_not_wait_for_the_server_logs_its_rejection_once(server: Server, caplog) -> None:
    client = server.client(liveness_timeout=5)
    name = uuid.uuid4().hex
    with client.namespace(name, layout(), "first") as first, client.namespace(name, layout(), "second") as second:
        assert first.ready(30)
        assert [second.lookup([b"key"], call=kvkeep.Call(deadline=30)).prefix_blocks for _ in range(3)] == [0, 0, 0]
    assert caplog.text.count("the namespace has KV cache of other weights") == 1


def test_the_first_value_of_a_note_lasts_until_the_weights_change(ns: kvkeep.Namespace) -> None:
    assert ns.note("owner") is None
    assert [ns.note("owner", "a"), ns.note("owner", "b"), ns.note("owner")] == ["a", "a", "a"]
    assert ns.update_weights("other")
    assert [ns.note("owner"), ns.note("owner", "b")] == [None, "b"]
