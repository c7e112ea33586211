"""Conversations and their items, and what they survive."""

import os
from concurrent.futures import ThreadPoolExecutor

import openai
import pytest
from programs import Gateway, Server, eventually
from scripted_engine import MODEL, WAIT
from turns import say, texts


def user(*texts):
    return [{"role": "user", "content": text} for text in texts]


def test_a_conversation_is_created_changed_listed_and_deleted(client, engine, server):
    made = client.conversations.create(items=user("one"), metadata={"topic": "é"})
    assert client.conversations.retrieve(made.id) == made
    client.conversations.update(made.id, metadata={"topic": "new"})
    assert client.conversations.retrieve(made.id).metadata == {"topic": "new"}
    two, three = client.conversations.items.create(made.id, items=user("two", "three")).data
    assert client.conversations.items.retrieve(three.id, conversation_id=made.id) == three
    client.conversations.items.delete(two.id, conversation_id=made.id)
    response = say(client, {"id": made.id}, "four")
    assert engine.prompt() == [("user", "one"), ("user", "three"), ("user", "four")]
    assert response.conversation.id == made.id
    assert texts(client, made.id) == ["one", "three", "four", "re: four"]
    page = client.conversations.items.list(made.id, limit=3)
    assert (page.data[0].id, page.has_more, len(list(page))) == (response.output[0].id, True, 4)

    assert client.conversations.delete(made.id).deleted
    assert server.ctl("session", "list", "--prefix", made.id)["sessions"] == []
    for attempt in (
        lambda: client.conversations.retrieve(made.id),
        lambda: client.conversations.delete(made.id),
        lambda: client.responses.retrieve(response.id),
        lambda: say(client, made.id, "five"),
    ):
        with pytest.raises(openai.NotFoundError):
            attempt()


def test_a_branch_of_a_conversation_leaves_it_unchanged(client, engine):
    conversation = client.conversations.create().id
    first = say(client, conversation, "one")
    say(client, conversation, "two", store=False)
    client.responses.create(model=MODEL, previous_response_id=first.id, input="other")
    assert [text for _, text in engine.prompt()] == ["one", "re: one", "other"]
    assert texts(client, conversation) == ["one", "re: one", "two", "re: two"]


def test_several_gateways_write_one_conversation_without_losing_or_mixing_turns(client, engine, server):
    conversation = client.conversations.create().id
    # The longer ones need several appends.
    sent = [f"{n:<20}" + "x" * (300_000 * (n % 4 == 0)) for n in range(16)]
    with Gateway(engine.url, server.tcp) as second, second.client() as other, ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda n: say([client, other][n % 3 == 0], conversation, sent[n]), range(len(sent))))
    stored = texts(client, conversation)
    assert sorted(stored[::2]) == sorted(sent)
    assert stored[1::2] == [f"re: {text[:20]}" for text in stored[::2]]


def test_a_turn_does_not_bring_back_a_conversation_that_was_deleted_meanwhile(client, engine, server):
    conversation = client.conversations.create().id
    engine.say(WAIT, "late")
    with ThreadPoolExecutor(1) as pool:
        turn = pool.submit(say, client, conversation, "one")
        assert engine.waiting.wait(30)
        client.conversations.delete(conversation)
        engine.proceed.set()
        assert isinstance(turn.exception(), openai.NotFoundError)
    assert server.ctl("session", "list", "--prefix", conversation)["sessions"] == []


def test_messages_outlive_the_loss_of_memory_and_of_all_blocks(engine):
    with Server() as server, Gateway(engine.url, server.endpoint) as gateway, gateway.client() as client:
        conversation = client.conversations.create().id
        say(client, conversation, "one")
        server.lose_memory()
        server.start()
        server.ctl("namespace", "drop-blocks", "--all", "--yes")
        say(client, conversation, "two")
        assert texts(client, conversation) == ["one", "re: one", "two", "re: two"]


def test_a_conversation_is_encrypted_and_returns_from_the_archive_to_an_empty_server(engine, tmp_path):
    (tmp_path / "key").write_text(os.urandom(32).hex())
    (tmp_path / "key").chmod(0o600)
    (tmp_path / "kvkeep.toml").write_text("[archive]\ndelay_ms = 100\n")
    flags = ["--config", tmp_path / "kvkeep.toml", "--archive", tmp_path / "archive", "--key-file", tmp_path / "key"]
    secret = os.urandom(10).hex()
    with (
        Server(*flags, nvme="64MiB") as server,
        Gateway(engine.url, server.endpoint) as gateway,
        gateway.client() as client,
    ):
        conversation = client.conversations.create().id
        say(client, conversation, secret)
        eventually(lambda: [s["state"] for s in server.ctl("archive", "list")["archived_sessions"]] == ["current"])
        server.kill()
        files = [path for folder in (server.folder, tmp_path) for path in folder.rglob("*") if path.is_file()]
        assert not [path for path in files if secret.encode() in path.read_bytes()]
    with Server(*flags) as server, Gateway(engine.url, server.endpoint) as gateway, gateway.client() as client:
        say(client, conversation, "two")
        assert [text for _, text in engine.prompt()] == [secret, f"re: {secret}", "two"]


def test_a_conversation_is_not_reported_as_missing_while_the_archive_is_unreachable(engine, tmp_path):
    (tmp_path / "kvkeep.toml").write_text("[archive]\ndelay_ms = 100\nlist_interval_ms = 200\n")
    flags = ["--config", tmp_path / "kvkeep.toml", "--archive", tmp_path / "archive"]
    archive = tmp_path / "archive"
    with Server(*flags) as server, Gateway(engine.url, server.endpoint) as gateway:
        conversation = gateway.client().conversations.create(items=user("one")).id
        eventually(lambda: [s["state"] for s in server.ctl("archive", "list")["archived_sessions"]] == ["current"])
    with Server(*flags) as server, Gateway(engine.url, server.endpoint) as gateway:
        server.kill()
        archive.rename(tmp_path / "unmounted")
        server.start()
        with pytest.raises(openai.InternalServerError, match="archive"):
            gateway.client().conversations.retrieve(conversation)
        (tmp_path / "unmounted").rename(archive)
        assert texts(gateway.client(max_retries=30), conversation) == ["one"]


def test_a_conversation_moves_to_another_server_in_a_session_file(client, engine, server, tmp_path):
    conversation = client.conversations.create(items=user("one")).id
    server.ctl("session", "export", conversation, tmp_path / "file")
    with Server() as other, Gateway(engine.url, other.endpoint) as gateway:
        other.ctl("session", "import", tmp_path / "file", "--register")
        say(gateway.client(), conversation, "two")
        assert texts(gateway.client(), conversation) == ["one", "two", "re: two"]


def test_a_conversation_survives_the_node_that_stored_it(engine, tmp_path):
    (tmp_path / "secret").write_text(os.urandom(32).hex())
    (tmp_path / "secret").chmod(0o600)
    flags = ["--node-secret", tmp_path / "secret", "--nodes-listen", "{host}:7073"]

    def has_turn(client):
        try:
            return say(client, conversation, "two")
        except openai.InternalServerError:
            return None

    with (
        Server(*flags, "--node-name", "a") as a,
        Server(*flags, "--node-name", "b", "--join", f"{a.host}:7073") as b,
        Server(*flags, "--node-name", "c", "--join", f"{a.host}:7073") as c,
        Gateway(engine.url, f"{a.tcp},{b.tcp},{c.tcp}") as gateway,
        gateway.client() as client,
    ):
        eventually(lambda: a.ctl("cluster", "status", check=False).get("nodes_that_can_fail"), 60)
        conversation = client.conversations.create().id
        say(client, conversation, "one")
        a.kill()
        eventually(lambda: has_turn(client), 60)
        assert texts(client, conversation)[:4] == ["one", "re: one", "two", "re: two"]


def test_a_database_keeps_the_same_guarantees(api, engine, server):
    test_a_conversation_is_created_changed_listed_and_deleted(api, engine, server)
    test_a_branch_of_a_conversation_leaves_it_unchanged(api, engine)
    test_a_turn_does_not_bring_back_a_conversation_that_was_deleted_meanwhile(api, engine, server)
