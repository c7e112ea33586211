"""Writes what the gateway of a release stores, for tests/gateway/test_released.py. ../record-release runs it as

KVKEEP_PROGRAMS=PROGRAMS ops/dev/run --script tests/compatibility/data/write_gateway.py FOLDER/VERSION
"""

import base64
import hashlib
import json
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "gateway"))

from agent_chats import USES
from databases import Database, Postgres, Sqlite
from inputs import about, pdf, user
from llama_stack import ONE_SLOT, Stack, ask, continued, opening
from packing import pack
from plain_api import PlainApi, texts_of
from programs import Gateway, Server, eventually, http
from scripted_engine import MODEL, ScriptedEngine, call
from sent_hints import hints_of
from test_released import LLAMA_FIXTURES, last_prompt
from tiny_models import write_model
from write_schema import write_all

OUTPUT = Path(sys.argv[1]).resolve()
# That gateway has no database, and no tools but functions.
FIRST = OUTPUT.name == "0.3.0"
SHARES_HISTORY = OUTPUT.name not in ("0.3.0", "0.4.0")
FOR_100_YEARS = ("--response-ttl", "36500days")
SIZES = {"dram": "64MiB", "nvme": "64MiB"}
TOOL = {"type": "function", "name": "weather", "parameters": {"type": "object"}}
IMAGE = {"type": "input_image", "image_url": "data:image/png;base64,AAAA", "detail": "low"}


def finish(server: Server, name: str, expected: dict) -> None:
    assert server.stop() == 0
    (server.folder / "expected.json").write_text(json.dumps(expected))
    pack(server.folder, OUTPUT / f"{name}.tar.gz")


def post(gateway: Gateway, path: str, **fields: object) -> dict:
    status, reply = http(f"{gateway.url}/{path}", {"model": MODEL} | fields)
    assert status == 200, reply
    return reply


def describe(engine: ScriptedEngine, gateway: Gateway, paths: list[str], continuations: list[dict]) -> dict:
    """Returns the replies of some paths, and the prompts of further turns."""
    prompts = []
    for continuation in continuations:
        fields = {"input": "Go on."} | continuation
        # A turn that the engine refuses is not stored.
        assert http(f"{gateway.url}/responses", fields | {"model": "absent"})[0] == 404
        prompts.append((fields, last_prompt(engine)))
    return {"replies": {path: http(f"{gateway.url}/{path}") for path in paths}, "prompts": prompts}


def joined(first: dict, second: dict) -> dict:
    both = {"replies": first["replies"] | second["replies"], "prompts": first["prompts"] + second["prompts"]}
    return first | second | both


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
    continuations = [{"conversation": talk}, {"previous_response_id": last}, {"previous_response_id": branch}]
    return describe(engine, gateway, paths, continuations)


def agents(engine: ScriptedEngine, gateway: Gateway) -> dict:
    """Stores the call and the result of every kind of tool, log probabilities, and reasoning that its client keeps."""
    paths, continuations = [], []
    for use in USES.values():
        engine.say(call(0, "call_1", use.function, json.dumps(use.arguments)))
        called = post(gateway, "responses", input="Use it.", tools=[use.tool])["id"]
        result = [use.result | {"call_id": "call_1"}]
        answered = post(gateway, "responses", input=result, tools=[use.tool], previous_response_id=called)["id"]
        paths += [f"responses/{called}", f"responses/{answered}/input_items"]
        continuations.append({"previous_response_id": answered, "tools": [use.tool]})

    token = {"token": "a", "logprob": -0.25, "bytes": [97]}
    engine.say({"reasoning": "Hm."}, {"content": "a", "logprobs": {"content": [token | {"top_logprobs": [token]}]}})
    include = ["message.output_text.logprobs", "reasoning.encrypted_content"]
    scored = post(gateway, "responses", input="Think.", include=include, top_logprobs=1, reasoning={"summary": "auto"})
    reasoning, message = scored["output"]
    sealed = {"type": "reasoning", "summary": [], "encrypted_content": reasoning["encrypted_content"]}
    continuations.append({"input": [*user("Think."), sealed, message, *user("Go on.")]})
    return describe(engine, gateway, [*paths, f"responses/{scored['id']}"], continuations)


def end_users(engine: ScriptedEngine, gateway: Gateway) -> dict:
    """Stores what only a database has: users, their files and sessions, compactions, and a history that can be resent."""
    post(gateway, "chat/completions", messages=user("Hello"), user="ada")
    held = hints_of(engine.requests[-1]).session
    post(gateway, "responses", input="Forget me.", user="eve")
    erased = hints_of(engine.requests[-1]).session
    history = [*user("Again"), *post(gateway, "responses", input="Again", user="bob")["output"]]

    upload = {"file": ("menü.pdf", pdf(["Café one", "two"])), "purpose": "user_data", "extra_body": {"user": "ada"}}
    file = gateway.client().files.create(**upload).id
    inline = about("And this?", filename="note", file_data="data:text/plain;base64," + base64.b64encode(b"Hi").decode())
    read = post(gateway, "responses", input=about("What?", file_id=file) + inline, user="ada", safety_identifier="Zoë")
    compact = [{"type": "compaction", "compact_threshold": 200}]
    compacted = post(gateway, "responses", input="A long message. " * 20, context_management=compact, user="bob")
    assert compacted["output"][-1]["type"] == "compaction"
    eventually(lambda: sum(request.get("max_tokens") == 1 for request in engine.requests) >= 2)

    paths = ["files", f"files/{file}", "users/ada/conversations", "users/bob/conversations"]
    paths += [f"responses/{each['id']}{tail}" for each in (read, compacted) for tail in ("", "/input_items")]
    continuations = [{"previous_response_id": each["id"]} for each in (read, compacted)]
    continuations.append({"input": [compacted["output"][-1], *user("Go on.")]})
    continuations.append({"input": [*about("What?", file_id=file), *user("Go on.")], "user": "ada"})
    resent = {"input": [*history, *user("Go on.")], "user": "bob"}
    sessions = {"holder": "ada", "held_session": held, "erased_session": erased}
    return describe(engine, gateway, paths, continuations) | sessions | {"resent": resent}


def shared_history(engine: ScriptedEngine, gateway: Gateway) -> dict:
    """Stores branches that inherit items which their conversations have deleted since, alone or with the conversation."""
    api = PlainApi(gateway)
    paths = []
    continuations = []
    for is_deleted in (False, True):
        talk = api.conversation(items=user(f"Inherited {is_deleted}"))
        first = api.ask("One", conversation=talk)
        api.ask("Two", conversation=talk)
        branch = api.ask("Other", first)["id"]
        items = f"conversations/{talk}/items"
        api.delete(f"conversations/{talk}" if is_deleted else f"{items}/{api.listed(items)[0]['id']}")
        assert texts_of(api.listed(f"responses/{branch}/input_items"))[0] == f"Inherited {is_deleted}"
        paths += [items, f"responses/{branch}", f"responses/{branch}/input_items"]
        continuations.append({"previous_response_id": branch})
    return describe(engine, gateway, paths, continuations)


def in_database(database: Database, protection: str) -> None:
    """One conversation has moved from its session. An encrypted database also has plain texts from before its key."""
    with ScriptedEngine() as engine, Server(**SIZES) as server, tempfile.TemporaryDirectory() as temporary:
        folder, key = Path(temporary), ()
        with Gateway(engine.url, server.endpoint) as gateway:
            moved = gateway.client().conversations.create(items=user("From a session")).id
        with Gateway(engine.url, server.endpoint, *database.flags, *FOR_100_YEARS) as gateway:
            expected = describe(engine, gateway, [f"conversations/{moved}/items"], [{"conversation": moved}])
            expected = joined(expected, conversations(engine, gateway))
            assert gateway.stop() == 0
        if protection == "encrypted":
            (folder / "master-key").touch(0o600)
            (folder / "master-key").write_text("0123456789abcdef" * 4 + "\n")
            key = ("--key-file", folder / "master-key")
        with Gateway(engine.url, server.endpoint, *database.flags, *FOR_100_YEARS, *key) as gateway:
            expected = joined(joined(expected, agents(engine, gateway)), end_users(engine, gateway))
            if SHARES_HISTORY:
                expected = joined(expected, shared_history(engine, gateway))
                assert all(map(database.count, ("thread_branches", "thread_gaps", "file_uses")))
            assert gateway.stop() == 0
        # No gateway runs, so the deletion of this user's KV cache stays pending.
        database.user("erase", "eve", *key)
        commands = [["list"], ["erasures"], ["show", "eve"], ["export", "ada"], ["export", "bob"]]
        expected["commands"] = [(words, database.user(*words, *key)) for words in commands]
        (folder / "expected.json").write_text(json.dumps(expected))
        database.write_to(folder / "database")
        pack(folder, OUTPUT / f"{database.kind}-{protection}.tar.gz")


def llama_blocks(model: Path, build: str = "oldest", *flags: str) -> None:
    """A whole block and an end, and for a model with a state also its pieces."""
    question = opening("Hi.", "Who?")
    with Stack(model, (*ONE_SLOT, *flags), build=build, **SIZES) as stack:
        messages = continued(question, first := ask(stack.gateway, question))
        assert stack.stop_gateway() == []
        answer = ask(stack.engine, messages)
        assert answer.cached_tokens > 0 and first.slot_tokens > 32
        if not FIRST:
            # The gateway restores the whole slot, even where the engine alone returns to a checkpoint.
            answer = answer._replace(cached_tokens=first.slot_tokens)
        weights = hashlib.sha256(model.read_bytes()).hexdigest()
        finish(stack.server, f"llama-{model.stem}", {"weights": weights, "messages": messages, "answer": answer})


if __name__ == "__main__":
    with ScriptedEngine() as engine, Server(**SIZES) as server:
        with Gateway(engine.url, server.endpoint, *FOR_100_YEARS) as gateway:
            expected = conversations(engine, gateway)
            if not FIRST:
                expected = joined(expected, agents(engine, gateway))
        finish(server, "conversations", expected)
    for protection in () if FIRST else ("plain", "encrypted"):
        with Postgres() as postgres, tempfile.TemporaryDirectory() as folder:
            in_database(Sqlite(Path(folder)), protection)
            in_database(postgres.new_database(), protection)
    if SHARES_HISTORY:
        write_all(OUTPUT / "schema")
    with tempfile.TemporaryDirectory() as folder:
        for name, (kind, *engine) in LLAMA_FIXTURES.items():
            llama_blocks(write_model(Path(folder, f"{name}.gguf"), kind), *engine)
