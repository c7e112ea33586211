"""What engines report in streams and about themselves. test_ollama.py and tests/engines run the real ones."""

import json

import openai
import pytest
from programs import Gateway, eventually
from scripted_engine import Handler, ScriptedEngine

WORD = {"choices": [{"index": 0, "delta": {"content": "One"}}]}


class Events(Handler):
    def do_GET(self):
        return self.reply(200, self.server.pages[self.path]) if self.path in self.server.pages else super().do_GET()

    def do_POST(self):
        if not self.server.streams:
            return super().do_POST()
        self.rfile.read(int(self.headers["Content-Length"]))
        events = "".join(f"data: {json.dumps(event)}\n\n" for event in self.server.streams.pop(0))
        return self.wfile.write(
            f"HTTP/1.0 200 OK\r\nContent-Type: text/event-stream\r\n\r\n: ping\n\n{events}data: [DONE]\n\n".encode()
        )


@pytest.fixture(scope="module")
def shared_engine():
    with ScriptedEngine() as engine:
        engine.RequestHandlerClass = Events
        engine.streams = []
        engine.pages = {}
        yield engine


def error(code, message):
    return {"error": {"object": "error", "message": message, "code": code}}


@pytest.mark.parametrize(
    ("event", "status", "code"),
    [
        (error(400, "It exceeds the KV memory budget"), 400, "context_length_exceeded"),
        (error(400, "A wrong grammar"), 400, "invalid_value"),
        (error(503, "No place in the queue"), 503, "engine_busy"),
        (error(500, "No memory"), 502, "engine_error"),
        (error(1 << 40, "No status"), 502, "engine_error"),
    ],
)
def test_a_first_event_becomes_the_status_and_a_later_one_fails_the_turn(client, engine, event, status, code):
    conversation = client.conversations.create().id
    for events, stream in (([event], True), ([event], False), ([WORD, event], False)):
        engine.streams.append(events)
        with pytest.raises(openai.APIStatusError, match=event["error"]["message"]) as raised:
            client.responses.create(conversation=conversation, input="Hello", stream=stream)
        assert (raised.value.status_code, raised.value.code) == (status, code)
    assert not client.conversations.items.list(conversation).data


def test_truncation_acts_on_an_error_within_the_stream(client, engine):
    first = client.responses.create(input="One")
    engine.streams.append([error(400, "It exceeds the KV memory budget")])
    *_, last = client.responses.create(input="Two", previous_response_id=first.id, truncation="auto", stream=True)
    assert (last.response.output_text, engine.prompt()) == ("re: Two", [("user", "Two")])


@pytest.mark.parametrize(
    ("owner", "pages", "line"),
    [
        ("vllm", {"/metrics": "vllm:num_requests_running 0"}, "vLLM, whose KV cache is not stored"),
        ("vllm", {}, "vLLM, and does not say"),
        ("llamacpp", {}, "llama-server, whose KV cache is not stored"),
        ("sglang", {"/server_info": {"enable_hierarchical_cache": False}}, "SGLang, whose KV cache is not stored"),
        ("sglang", {"/server_info": {"allow_auto_truncate": True}}, "without --allow-auto-truncate"),
    ],
)
def test_the_start_names_what_the_engine_lacks(engine, server, monkeypatch, owner, pages, line):
    monkeypatch.setattr(engine, "pages", pages | {"/v1/models": {"data": [{"owned_by": owner}]}})
    with Gateway(engine.url, server.endpoint) as gateway:
        eventually(lambda: line in gateway.log())


def test_an_ollama_behind_a_proxy_is_named(engine, server):
    with Gateway(engine.url, server.endpoint) as gateway:
        eventually(lambda: "does not say whether it has the connector" in gateway.log())
        end = {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}
        engine.streams.append([WORD | {"system_fingerprint": "fp_ollama"}, end])
        assert gateway.client().responses.create(input="Hello").output_text == "One"
        eventually(lambda: "drops the oldest messages" in gateway.log())
