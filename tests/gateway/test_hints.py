"""What the gateway does for an engine with a KVKeep connector. The tests play the connector, with its own modules."""

import logging
from concurrent.futures import ThreadPoolExecutor

import kvkeep
import openai
import pytest
from kvkeep.connectors.hints import HintReader, SessionHints
from programs import Gateway, Server, eventually
from scripted_connector import connect, keys_of, save, stored
from scripted_engine import MODEL, WAIT, call
from test_safety import CHAT, token

TOOL = {"type": "function", "name": "ls", "parameters": {"type": "object"}}
IN_DRAM = {"dram"}
ON_NVME = {"nvme"}


def hints_of(request):
    return HintReader(logging.getLogger()).read(request["kv_transfer_params"]["kvkeep"])


def tiers(namespace, session):
    return {kvkeep.TIERS[tier] for tier in namespace.lookup(keys_of(session), statuses=True).tiers}


@pytest.fixture
def cold(tmp_path):
    """A server that leaves its blocks on NVMe when it starts."""
    (tmp_path / "kvkeep.toml").write_text("[nvme]\nwarm_bytes_per_s = 0\n")
    with Server("--config", tmp_path / "kvkeep.toml") as server:
        yield server


def test_the_connector_stores_conversations_for_as_long_as_the_gateway_and_no_keys(client, engine, server, caplog):
    conversation = client.conversations.create().id
    engine.say(call(0, "c1", "ls", "{}"), finish="tool_calls")
    client.responses.create(model=MODEL, conversation=conversation, input="hi", tools=[TOOL])
    result = {"type": "function_call_output", "call_id": "c1", "output": "a b"}
    client.responses.create(model=MODEL, conversation=conversation, input=[result], tools=[TOOL])
    client.responses.create(model=MODEL, input="hi")
    client.responses.create(model=MODEL, input="hi", store=False, prompt_cache_key="agent")
    client.chat.completions.create(**CHAT, prompt_cache_key="agent")
    user, tool, chained, unstored, stateless = map(hints_of, engine.requests)
    assert (user, tool) == tuple(SessionHints(conversation, kind, replace=True) for kind in ("user", "tool"))
    assert unstored == stateless == SessionHints(stateless.session, "chat", store=False) and stateless.session
    assert not [record for record in caplog.records if "wrong hint" in record.message]
    with connect(server, "lifetimes") as namespace:
        for hints in (user, chained, stateless):
            save(namespace, hints)
        assert stored(namespace) == {conversation: None, chained.session: 30 * 86_400}


def test_the_fields_of_a_client_are_kept(client, engine):
    def sent(**body):
        client.chat.completions.create(**CHAT, extra_body=body)
        return engine.requests[-1].get("kv_transfer_params")

    own = {"kvkeep": {"session": "mine"}}
    assert sent() is None
    assert sent(prompt_cache_key="k", session_id="mine") is None
    assert sent(prompt_cache_key="k", kv_transfer_params=own) == own
    assert list(sent(prompt_cache_key="k", kv_transfer_params={"max_load_tokens": 1})) == ["max_load_tokens", "kvkeep"]


def test_a_request_loads_its_conversation_in_the_namespace_of_the_newest_engine(engine, cold):
    with Gateway(engine.url, cold.endpoint) as gateway, gateway.client() as client:
        conversation, other = (client.conversations.create().id for _ in range(2))
        former, current, unrelated = (connect(cold, name) for name in ("former", "current", "unrelated"))
        for namespace, session in [(former, conversation), (current, conversation), (current, other)]:
            save(namespace, SessionHints(session))
        save(unrelated, SessionHints("unrelated"))
        cold.lose_memory()
        cold.start()
        assert tiers(current, conversation) == ON_NVME
        # The engine receives the request, but looks nothing up.
        client.responses.create(model=MODEL, conversation=conversation, input="hi")
        eventually(lambda: tiers(current, conversation) == IN_DRAM)
        assert tiers(former, conversation) == tiers(current, other) == ON_NVME


def test_a_request_loads_its_conversation_from_the_archive(engine, tmp_path):
    (tmp_path / "kvkeep.toml").write_text("[archive]\ndelay_ms = 100\n")
    flags = ["--config", tmp_path / "kvkeep.toml", "--archive", tmp_path / "archive"]
    with Server(*flags) as server, Gateway(engine.url, server.endpoint) as gateway, gateway.client() as client:
        conversation = client.conversations.create().id
        with connect(server, "model") as namespace:
            save(namespace, SessionHints(conversation))
        eventually(lambda: [s["state"] for s in server.ctl("archive", "list")["archived_sessions"]] == ["current"] * 2)
    with (
        Server(*flags) as server,
        Gateway(engine.url, server.endpoint) as gateway,
        gateway.client() as client,
        connect(server, "model") as namespace,
    ):
        assert not stored(namespace)
        client.responses.create(model=MODEL, conversation=conversation, input="hi")
        eventually(lambda: stored(namespace) and tiers(namespace, conversation) == IN_DRAM)


def test_the_server_expects_an_agent_back_and_not_a_chat(engine, cold):
    with Gateway(engine.url, cold.endpoint) as gateway, gateway.client() as client:

        def ask(key):
            if key == "agent":
                engine.say(call(0, "c1", "ls", "{}"), finish="tool_calls")
            client.chat.completions.create(**CHAT, prompt_cache_key=key)
            return hints_of(engine.requests[-1]).session

        # A hint shows in a stored session, which the server loads when it is due. A key causes no preload.
        namespace = connect(cold, "model")
        chat = ask("chat")
        agent = ask("agent")
        for session in (chat, agent):
            save(namespace, SessionHints(session))
        cold.lose_memory()
        cold.start()
        assert tiers(namespace, agent) == ON_NVME
        eventually(lambda: ask("chat") and tiers(namespace, ask("agent")) == IN_DRAM)
        assert tiers(namespace, chat) == ON_NVME


def test_a_deletion_reaches_every_namespace_of_the_engine_and_the_user(engine, tmp_path):
    tokens = tmp_path / "tokens"
    own = token(tokens, "engine", "admin")
    ada = token(tokens, "ada")
    bob = token(tokens, "bob")
    with (
        Server("--tokens-file", tokens) as server,
        Gateway(engine.url, server.endpoint, "--tokens-file", tokens, environment={"KVKEEP_TOKEN": own}) as gateway,
        gateway.client(ada) as client,
    ):
        conversation = client.conversations.create().id
        reached = [connect(server, "former", own), connect(server, "current", own), connect(server, "slots", ada)]
        foreign = connect(server, "current", bob)
        for namespace in (*reached, foreign):
            save(namespace, SessionHints(conversation))
            save(namespace, SessionHints(f"{conversation}2"))
        client.conversations.delete(conversation)
        eventually(lambda: all(list(stored(namespace)) == [f"{conversation}2"] for namespace in reached))
        assert len(stored(foreign)) == 2
        assert gateway.stop() == 0 and "WARN" not in gateway.log()


def test_a_save_that_arrives_after_the_deletion_is_deleted_too(engine, server):
    with (
        connect(server, "late") as namespace,
        Gateway(engine.url, server.endpoint) as gateway,
        gateway.client() as client,
    ):
        conversation = client.conversations.create().id
        client.conversations.delete(conversation)
        save(namespace, SessionHints(conversation))
        eventually(lambda: not stored(namespace))
        save(namespace, SessionHints(conversation))
        assert gateway.stop() == 0
        assert not stored(namespace)


def test_an_answer_that_outlasts_its_conversation_leaves_no_session(client, engine, server):
    conversation = client.conversations.create().id
    engine.say("a", WAIT)
    with connect(server, "outlasted") as namespace, ThreadPoolExecutor() as pool:
        answer = pool.submit(client.responses.create, model=MODEL, conversation=conversation, input="hi")
        assert engine.waiting.wait(30)
        with Gateway(engine.url, server.endpoint) as other:
            other.client().conversations.delete(conversation)
        save(namespace, hints_of(engine.requests[0]))
        assert stored(namespace)
        engine.proceed.set()
        assert isinstance(answer.exception(30), openai.NotFoundError)
        eventually(lambda: not stored(namespace))


def test_hints_for_a_dead_server_fail_no_request_and_warn_once(engine, tmp_path):
    with Gateway(engine.url, f"unix:{tmp_path}/nothing") as gateway, gateway.client() as client:
        for _ in range(10):
            engine.say(call(0, "c1", "ls", "{}"), finish="tool_calls")
            assert client.chat.completions.create(**CHAT, prompt_cache_key="agent").choices[0].message.tool_calls
        eventually(lambda: "a hint or a preload was left out" in gateway.log())
        assert gateway.stop() == 0 and gateway.log().count("left out") == 1
