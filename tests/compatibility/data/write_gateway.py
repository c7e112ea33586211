"""Writes what the gateway of a release stores, for tests/gateway/test_released.py.

KVKEEP_PROGRAMS=PROGRAMS tests/run --script tests/compatibility/data/write_gateway.py tests/compatibility/data/VERSION
"""

import hashlib
import json
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "gateway"))

from llama_stack import ONE_SLOT, Stack, ask, continued, opening
from packing import pack
from programs import Gateway, Server, http
from scripted_engine import MODEL, ScriptedEngine, call
from test_released import LLAMA_FIXTURES
from tiny_models import write_model

OUTPUT = Path(sys.argv[1]).resolve()
SIZES = {"dram": "64MiB", "nvme": "64MiB"}
TOOL = {"type": "function", "name": "weather", "parameters": {"type": "object"}}
IMAGE = {"type": "input_image", "image_url": "data:image/png;base64,AAAA", "detail": "low"}


def finish(server: Server, name: str, expected: dict) -> None:
    assert server.stop() == 0
    (server.folder / "expected.json").write_text(json.dumps(expected))
    pack(server.folder, OUTPUT / f"{name}.tar.gz")


def conversations(engine: ScriptedEngine, gateway: Gateway) -> dict:
    """Stores every kind of record and item. Returns the replies that show them, and the prompts that continue them."""
    client, responses = gateway.client(), []

    def respond(**fields: object) -> str:
        responses.append(client.responses.create(model=MODEL, instructions="Be brief.", tools=[TOOL], **fields).id)
        return responses[-1]

    talk = client.conversations.create(items=[{"role": "developer", "content": "Zoë, 日本"}], metadata={"a": "1"}).id
    client.conversations.update(talk, metadata={"b": "2"})
    engine.say({"reasoning_content": "Look it up."}, call(0, "call_1", "weather", "{}"), finish="tool_calls")
    respond(conversation=talk, input=[{"role": "user", "content": [{"type": "input_text", "text": "Here?"}, IMAGE]}])
    respond(conversation=talk, input=[{"type": "function_call_output", "call_id": "call_1", "output": "Rain"}])
    items = [{"role": "user", "content": words} for words in ("Hidden", "A long message. " * 20_000)]
    client.conversations.items.delete(
        client.conversations.items.create(talk, items=items).data[0].id, conversation_id=talk
    )
    first = respond(input="One")
    hidden = respond(input="Two", previous_response_id=first)
    engine.say("Cut", finish="length")
    last = respond(input="Three", previous_response_id=hidden)
    branch = respond(input="Other", previous_response_id=first)
    client.responses.delete(hidden)
    deleted = client.conversations.delete(client.conversations.create().id).id

    paths = [f"conversations/{name}{tail}" for name in (talk, deleted) for tail in ("", "/items")]
    paths += [f"responses/{name}{tail}" for name in responses for tail in ("", "/input_items")]
    replies = {path: http(f"{gateway.url}/{path}") for path in paths}
    prompts = []
    for fields in ({"conversation": talk}, {"previous_response_id": last}, {"previous_response_id": branch}):
        # A turn that the engine refuses is not stored.
        assert http(f"{gateway.url}/responses", fields | {"model": "absent", "input": "Go on."})[0] == 404
        prompts.append((fields | {"input": "Go on."}, engine.requests[-1]["messages"]))
    return {"replies": replies, "prompts": prompts}


def llama_blocks(model: Path, build: str = "oldest", *flags: str) -> None:
    """A whole block and an end, and for a model with a state also its pieces."""
    question = opening("Hi.", "Who?")
    with Stack(model, (*ONE_SLOT, *flags), build=build, **SIZES) as stack:
        messages = continued(question, first := ask(stack.gateway, question))
        assert stack.stop_gateway() == []
        answer = ask(stack.engine, messages)
        assert answer.cached_tokens > 0 and first.slot_tokens > 32
        weights = hashlib.sha256(model.read_bytes()).hexdigest()
        finish(stack.server, f"llama-{model.stem}", {"weights": weights, "messages": messages, "answer": answer})


if __name__ == "__main__":
    with ScriptedEngine() as engine, Server(**SIZES) as server:
        with Gateway(engine.url, server.endpoint, "--response-ttl", "36500days") as gateway:
            expected = conversations(engine, gateway)
        finish(server, "conversations", expected)
    with tempfile.TemporaryDirectory() as folder:
        for name, (kind, *engine) in LLAMA_FIXTURES.items():
            llama_blocks(write_model(Path(folder, f"{name}.gguf"), kind), *engine)
