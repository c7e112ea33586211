"""Tenants, limits, and a KVKeep that is down."""

import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

import openai
import pytest
from programs import Gateway, Server, eventually, http, program
from scripted_engine import MODEL, WAIT

CHAT = {"model": MODEL, "messages": [{"role": "user", "content": "hi"}]}


def token(path, tenant, role="write"):
    command = [program("kvkeepctl"), "token", "create", tenant, "--role", role, "--file", path]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def code_of(attempt):
    try:
        attempt()
    except openai.APIError as error:
        return error.code
    return None


@pytest.mark.parametrize("transport", ["endpoint", "tcp"])
def test_no_tenant_reaches_the_conversation_of_another(engine, tmp_path, transport):
    tokens = tmp_path / "tokens"
    keys = [token(tokens, "ada"), token(tokens, "bob"), token(tokens, "ada", "read")]
    with (
        Server("--tokens-file", tokens) as server,
        Gateway(engine.url, getattr(server, transport), "--tokens-file", tokens) as gateway,
    ):
        ada, bob, reader = map(gateway.client, keys)
        bob.conversations.create()
        conversation = ada.conversations.create().id
        response = ada.responses.create(model=MODEL, conversation=conversation, input="secret")
        for attempt in (
            lambda: bob.conversations.retrieve(conversation),
            lambda: bob.conversations.items.list(conversation),
            lambda: bob.conversations.items.create(conversation, items=[{"role": "user", "content": "x"}]),
            lambda: bob.conversations.delete(conversation),
            lambda: bob.responses.retrieve(response.id),
            lambda: bob.responses.delete(response.id),
            lambda: bob.responses.create(model=MODEL, conversation=conversation, input="x"),
            lambda: bob.responses.create(model=MODEL, previous_response_id=response.id, input="x"),
            lambda: bob.responses.create(model=MODEL, input=[{"id": response.output[0].id}]),
        ):
            assert code_of(attempt).endswith("not_found")
        assert len(reader.conversations.items.list(conversation).data) == 2
        assert code_of(lambda: reader.conversations.delete(conversation)) == "permission_denied"
        assert code_of(gateway.client("wrong").models.list) == "invalid_api_key"

        # Nor through the engine, whose cache and sessions the tenants would otherwise share.
        foreign = {
            "cache_salt": engine.requests[0]["cache_salt"],
            "kv_transfer_params": {"kvkeep": {"session": conversation}},
        }
        bob.chat.completions.create(**CHAT, extra_body=foreign, extra_headers={"X-Session-ID": conversation})
        assert engine.requests[-1]["cache_salt"] != foreign["cache_salt"]
        assert conversation not in f"{engine.requests[-1]}{engine.headers[-1]}"
        assert not any(key in f"{[str(headers) for headers in engine.headers]}{gateway.log()}" for key in keys)


@pytest.mark.parametrize("transport", ["endpoint", "tcp"])
def test_tenants_are_not_merged_by_a_server_without_tokens(engine, server, tmp_path, transport):
    key = token(tmp_path / "tokens", "ada")
    with (
        Gateway(engine.url, getattr(server, transport), "--tokens-file", tmp_path / "tokens") as gateway,
        pytest.raises(openai.InternalServerError, match="same tokens file"),
    ):
        gateway.client(key).conversations.create()


def test_tokens_are_added_and_revoked_while_the_gateway_runs(engine, server, tmp_path):
    tokens = tmp_path / "tokens"
    old = token(tokens, "ada")
    with Gateway(engine.url, server.endpoint, "--tokens-file", tokens) as gateway:
        assert code_of(gateway.client(old).models.list) is None
        new = token(tmp_path / "next", "bob")
        (tmp_path / "next").replace(tokens)
        eventually(lambda: code_of(gateway.client(new).models.list) is None)
        assert code_of(gateway.client(old).models.list) == "invalid_api_key"


def test_without_tokens_only_loopback_is_served(gateway, engine, server):
    command = [
        program("kvkeep-gateway"),
        "--engine",
        engine.url,
        "--endpoint",
        server.endpoint,
        "--listen",
        "0.0.0.0:0",
    ]
    refused = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert refused.returncode == 1
    assert "--tokens-file" in refused.stderr
    for headers, status in [
        ({"Host": "page.example"}, 403),
        ({"Origin": "https://page.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Host": "localhost:8100", "Origin": "http://[::1]:3000"}, 200),
    ]:
        assert http(f"{gateway.url}/models", headers=headers)[0] == status, headers
    assert http(gateway.url.replace("/v1", "/slots"))[0] == 404


def test_a_request_does_not_circle_between_gateways(gateway, server):
    with Gateway(gateway.url, server.endpoint) as outer, pytest.raises(openai.APIError, match="names a gateway"):
        outer.client().responses.create(model=MODEL, input="hi")


def test_without_kvkeep_stateless_requests_pass_and_stateful_ones_fail_until_it_returns(engine, tmp_path):
    tokens = tmp_path / "tokens"
    key = token(tokens, "ada")
    with (
        Server("--tokens-file", tokens) as server,
        Gateway(engine.url, server.endpoint, "--tokens-file", tokens) as gateway,
    ):
        client = gateway.client(key)
        conversation = client.conversations.create().id
        engine.say(WAIT, "unstored")
        with ThreadPoolExecutor(1) as pool:
            events = client.responses.create(model=MODEL, conversation=conversation, input="one", stream=True)
            turn = pool.submit(code_of, lambda: list(events))
            server.kill()
            engine.proceed.set()
            assert turn.result() == "store_unavailable"
        gateway.restart()
        assert client.chat.completions.create(**CHAT, prompt_cache_key="k").choices[0].message.content == "re: hi"
        assert client.responses.create(model=MODEL, input="hi", store=False).output_text == "re: hi"
        for options in ({}, {"stream": True}, {"conversation": conversation}):
            with pytest.raises(openai.InternalServerError, match="KVKeep") as error:
                client.responses.create(model=MODEL, input="hi", **options)
            assert (error.value.status_code, error.value.code) == (503, "store_unavailable")
        server.start()
        eventually(
            lambda: (
                code_of(lambda: client.responses.create(model=MODEL, conversation=conversation, input="two")) is None
            )
        )
        assert engine.prompt() == [("user", "two")]


def test_bodies_histories_and_buffers_have_limits(engine, server):
    limits = ["--max-body-bytes", "64KiB", "--max-history-bytes", "100KiB", "--max-buffered-bytes", "500KiB"]
    with Gateway(engine.url, server.endpoint, *limits) as gateway, gateway.client() as client:
        conversation = client.conversations.create().id

        def say(size):
            return code_of(lambda: client.responses.create(model=MODEL, conversation=conversation, input="x" * size))

        assert [say(size) for size in (70_000, 60_000, 60_000, 1)] == [
            "request_too_large",
            None,
            None,
            "conversation_too_large",
        ]
        assert len(client.conversations.items.list(conversation).data) == 4
        assert http(f"{gateway.url}/responses", b"[1")[1]["error"]["code"] == "invalid_json"
        engine.say("x" * 40_000, "x" * 40_000)
        assert code_of(lambda: client.responses.create(model=MODEL, input="hi")) == "engine_error"
        engine.say("a", WAIT)
        with client.chat.completions.create(**CHAT, stream=True):
            assert code_of(client.models.list) == "rate_limit_exceeded"
        eventually(lambda: code_of(client.models.list) is None)


def test_idle_connections_give_way_and_busy_ones_do_not(engine, server):
    with Gateway(engine.url, server.endpoint, "--max-connections", "2") as gateway:
        engine.say("a", WAIT, "b")
        engine.say("a", WAIT, "b")
        first = gateway.client().responses.create(model=MODEL, input="hi", stream=True)
        with socket.create_connection((gateway.host, 8100), timeout=30) as idle:
            second = gateway.client().responses.create(model=MODEL, input="hi", stream=True)
            assert idle.recv(1) == b""
        with socket.create_connection((gateway.host, 8100), timeout=30) as refused:
            assert b"too_many_connections" in refused.makefile("rb").read()
        engine.proceed.set()
        assert [list(stream)[-1].response.output_text for stream in (first, second)] == ["ab", "ab"]


def test_a_stopping_gateway_finishes_its_turns(engine, server, client):
    with Gateway(engine.url, server.endpoint) as stopping:
        engine.say("a", WAIT, "b")
        stream = stopping.client().responses.create(model=MODEL, input="hi", stream=True)
        stopping.process.terminate()
        eventually(lambda: code_of_connection(stopping) != 0)
        engine.proceed.set()
        assert client.responses.retrieve(list(stream)[-1].response.id).output_text == "ab"
        assert stopping.process.wait(30) == 0


def test_a_stopping_gateway_cuts_a_turn_after_its_shutdown_timeout(engine, server):
    with Gateway(engine.url, server.endpoint, "--shutdown-timeout=1") as stopping:
        engine.say("a", WAIT, "b")
        with stopping.client().responses.create(model=MODEL, input="hi", stream=True):
            stopping.process.terminate()
            assert stopping.process.wait(60) == 0
        assert "raise --shutdown-timeout, which is 1s" in stopping.log()


def code_of_connection(gateway):
    with socket.socket() as probe:
        return probe.connect_ex((gateway.host, 8100))
