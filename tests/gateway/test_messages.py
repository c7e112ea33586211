"""Anthropic's Messages API. test_llama_routes.py compares its translation with that of llama-server."""

import json

import pytest
from databases import Sqlite
from programs import Gateway, eventually
from raw_http import send, stream_of
from scripted_connector import connect, save
from scripted_engine import CRASH, MODEL, arguments, call
from sent_hints import hints_of
from test_safety import token

ROUTE = "/v1/messages"
MESSAGE = {"model": MODEL, "max_tokens": 9, "messages": [{"role": "user", "content": "hi"}]}


def marked(text, **control):
    return {
        "role": "user",
        "content": [{"type": "text", "text": text, "cache_control": {"type": "ephemeral"} | control}],
    }


def message_of(reply):
    """Assembles a stream, whose events must come in their order."""
    assert reply.start == 200, reply.body
    if not reply.events:
        return reply.json
    start, *events, end, stop = reply.events
    assert [event["type"] for event in (start, end, stop)] == ["message_start", "message_delta", "message_stop"]
    blocks = []
    unfinished = {}
    for event in events:
        if event["type"] == "content_block_start":
            assert event["index"] == len(blocks)
            blocks.append(unfinished.setdefault(event["index"], event["content_block"]))
        elif event["type"] == "content_block_delta":
            block = unfinished[event["index"]]
            (name,) = set(event["delta"]) - {"type"}
            block[name] = block.get(name, "") + event["delta"][name]
        elif "partial_json" in (block := unfinished.pop(event["index"])):
            block["input"] = json.loads(block.pop("partial_json"))
    assert not unfinished
    return start["message"] | end["delta"] | {"content": blocks, "usage": start["message"]["usage"] | end["usage"]}


@pytest.fixture
def translating(engine, server, tmp_path):
    key = {"x-api-key": token(tmp_path / "tokens", "ada")}
    with Gateway(engine.url, server.endpoint, "--tokens-file", tmp_path / "tokens") as gateway:
        yield gateway, key


def test_messages_and_their_counts_pass_unchanged(recorder, proxy):
    events = b"event: message_stop\n" + stream_of({"type": "message_stop"})
    for target in (f"{ROUTE}?beta=true", f"{ROUTE}/count_tokens"):
        recorder.replies[target] = 200, {}, events
        assert send(proxy, target, MESSAGE | {"new": 1}, {"anthropic-beta": "b"}).body == events
        assert (recorder.requests[-1].json, recorder.requests[-1].headers["anthropic-beta"]) == (
            MESSAGE | {"new": 1},
            "b",
        )


def test_cache_control_names_one_session_for_all_turns(recorder, proxy):
    result = {"role": "user", "content": [{"type": "tool_result", "content": marked("a b")["content"]}]}
    later = [*MESSAGE["messages"], {"role": "assistant", "content": "x"}, result]
    for number, messages in enumerate([[marked("hi")], later, [marked("bye")]]):
        send(proxy, ROUTE, MESSAGE | {"messages": messages, "system": f"x-anthropic-billing-header: cch={number:05};"})
    first, second, other = (hints_of(request.json) for request in recorder.requests)
    assert first.session == second.session != other.session and (first.kind, second.kind) == ("chat", "tool")


def test_a_session_is_pinned_for_an_hour_and_erased_with_its_user(recorder, server, tmp_path):
    database = Sqlite(tmp_path)
    with Gateway(recorder.url, server.endpoint, *database.flags) as gateway, connect(server, "marked") as namespace:
        send(gateway, ROUTE, MESSAGE | {"messages": [marked("hi", ttl="1h")], "metadata": {"user_id": "ada"}})
        save(namespace, hints := hints_of(recorder.requests[-1].json))
        eventually(lambda: namespace.sessions.get(hints.session).pinned == "nvme", 120)
        database.query("UPDATE jobs SET due_at = due_at - 3600000 WHERE kind = 'unpin'")
        eventually(lambda: not namespace.sessions.get(hints.session).pinned)
        send(gateway, "/v1/users/ada", method="DELETE")
        eventually(lambda: not list(namespace.sessions.list()))


def test_tenants_use_the_engines_route_only_if_it_is_known_to_take_the_salt(recorder, server, tmp_path):
    keys = [token(tmp_path / "tokens", name) for name in ("ada", "bob")]
    with Gateway(recorder.url, server.endpoint, "--tokens-file", tmp_path / "tokens") as gateway:
        for owner, version, passes in [("vllm", "0.32.0+cpu", True), ("vllm", "0.9.2", False), ("other", "1.0", False)]:
            recorder.replies["/v1/models"] = 200, {}, {"data": [{"owned_by": owner}]}
            recorder.replies["/version"] = 200, {}, {"version": version}
            for key in keys:
                send(gateway, ROUTE, MESSAGE | {"cache_salt": "s"}, {"x-api-key": key, "X-Session-ID": "s"})
            ada, bob = recorder.requests[-2:]
            assert ada.start == bob.start == f"POST {ROUTE if passes else '/v1/chat/completions'}"
            assert ada.json["cache_salt"] != bob.json["cache_salt"]
            assert hints_of(ada.json).session != hints_of(bob.json).session


def test_a_translated_answer_has_its_thinking_text_and_calls(engine, translating):
    gateway, key = translating
    calls = [call(0, "c1", "ls", '{"a"'), call(1, "c2", "pwd"), arguments(0, ": 1}")]
    for stream in (False, True):
        engine.say({"reasoning_content": "Hm."}, "I ", "look.", *calls, finish="tool_calls")
        message = message_of(send(gateway, ROUTE, MESSAGE | {"stream": stream}, key))
        assert message["content"] == [
            {"type": "thinking", "thinking": "Hm.", "signature": ""},
            {"type": "text", "text": "I look."},
            {"type": "tool_use", "id": "c1", "name": "ls", "input": {"a": 1}},
            {"type": "tool_use", "id": "c2", "name": "pwd", "input": {}},
        ]
        assert message["stop_reason"] == "tool_use"
        assert message["usage"] == {"input_tokens": 2, "cache_read_input_tokens": 0, "output_tokens": 6}


def test_errors_have_anthropics_form(engine, translating, recorder, proxy):
    (gateway, key) = translating
    engine.context = 5
    recorder.replies[ROUTE] = 503, {}, {"error": {"message": "Loading model"}}
    for reply, status, kind, words in [
        (send(gateway, ROUTE, MESSAGE, {"x-api-key": "wrong"}), 401, "authentication_error", "API key"),
        (send(gateway, f"{ROUTE}/count_tokens", b"{", key), 400, "invalid_request_error", "JSON"),
        (send(gateway, ROUTE, {"messages": "hi"}, key), 400, "invalid_request_error", "list"),
        (send(gateway, ROUTE, MESSAGE | {"model": "x"}, key), 404, "not_found_error", "does not exist"),
        (send(gateway, ROUTE, MESSAGE | {"system": "long"}, key), 400, "invalid_request_error", "prompt is too long"),
        (send(proxy, ROUTE, MESSAGE), 503, "overloaded_error", "Loading model"),
    ]:
        assert (reply.start, reply.json["type"], reply.json["error"]["type"]) == (status, "error", kind)
        assert words in reply.json["error"]["message"] and reply.headers["request-id"]
    engine.say("a", CRASH)
    assert send(gateway, ROUTE, MESSAGE | {"stream": True}, key).events[-1]["error"]["type"] == "api_error"
