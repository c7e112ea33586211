"""Each kind of content that the official packages know reaches the model, or is refused by name."""

import base64
import json
import typing

import pytest
from agent_chats import respond
from databases import Sqlite
from openai.types import responses
from pdfs import at, page
from programs import Gateway
from raw_http import send
from references import anthropic_types
from scripted_engine import MODEL
from test_safety import token

RENT = "The rent is 1250"
PDF = base64.b64encode(page(at(50, 700, RENT))).decode()
URL = "https://example.com/rent"
TEXT = {"type": "text", "text": RENT}
IMAGE = {"type": "image", "source": {"type": "url", "url": URL}}
DOCUMENT = {"type": "document", "source": {"type": "base64", "media_type": "application/pdf", "data": PDF}}
BLOCKS = [
    TEXT,
    IMAGE,
    DOCUMENT,
    {"type": "search_result", "title": "Lease", "source": "wiki", "content": [TEXT]},
    {"type": "tool_reference", "tool_name": RENT},
]
RESULT = {"type": "tool_result", "tool_use_id": "c", "content": RENT}
ANSWER = [{"type": "thinking", "thinking": RENT}, {"type": "tool_use", "id": "c", "name": "f", "input": {"a": RENT}}]
# For each place, the blocks that it takes, and a request that has a block there.
PLACES = {
    "system": ([TEXT], lambda block: {"system": [block], "messages": [said("user", "hi")]}),
    "user": ([*BLOCKS, RESULT], lambda block: {"messages": [said("user", [block])]}),
    "assistant": ([*BLOCKS, RESULT, *ANSWER], lambda block: {"messages": [said("assistant", [block])]}),
    "result": (BLOCKS, lambda block: {"messages": [said("user", [RESULT | {"content": [block]}])]}),
    "document": ([TEXT, IMAGE], lambda block: {"messages": [said("user", [document("content", content=[block])])]}),
}

CALL = {"type": "function_call", "call_id": "c", "name": "f", "arguments": "{}"}
TOOLS = [{"type": "function", "name": "f", "description": RENT}]
ITEMS = {
    "message": {"role": "user", "content": RENT},
    "reasoning": {"summary": [{"type": "summary_text", "text": RENT}]},
    "additional_tools": {"tools": TOOLS},
    "function_call": {"name": "f", "arguments": json.dumps({"a": RENT})},
    "function_call_output": {"output": RENT},
    "custom_tool_call": {"name": "f", "input": RENT},
    "custom_tool_call_output": {"output": RENT},
    "shell_call": {"action": {"commands": [RENT]}},
    "shell_call_output": {"output": [{"stdout": RENT, "stderr": "", "outcome": {"type": "timeout"}}]},
    "local_shell_call": {"action": {"type": "exec", "command": [RENT]}},
    "local_shell_call_output": {"output": RENT},
    "apply_patch_call": {"operation": {"type": "delete_file", "path": RENT}},
    "apply_patch_call_output": {"output": RENT},
    "computer_call": {"action": {"type": "type", "text": RENT}},
    "computer_call_output": {"output": {"type": "computer_screenshot", "image_url": URL}},
    "tool_search_call": {"arguments": {"query": RENT}},
    "tool_search_output": {"tools": TOOLS},
    "clock_call": {"call_id": RENT},
    "clock_call_output": {"output": RENT},
    "code_interpreter_call": {"code": RENT},
    "file_search_call": {"results": [{"text": RENT}]},
    "mcp_approval_request": {"arguments": RENT},
    "mcp_approval_response": {"reason": RENT},
    "mcp_call": {"output": RENT},
    "mcp_list_tools": {"tools": TOOLS},
    "program": {"code": RENT},
    "program_output": {"result": RENT},
    "web_search_call": {"action": {"type": "search", "query": RENT}},
}
# These stand for other items, and have tests of their own.
INDIRECT_ITEMS = {"item_reference", "compaction", "compaction_trigger"}
TEXT_PARTS = [
    {"type": "input_text", "text": RENT},
    {"type": "output_text", "text": RENT},
    {"type": "refusal", "refusal": RENT},
]
FILE = {"type": "input_file", "file_data": PDF}
PARTS = [*TEXT_PARTS, FILE, {"type": "input_image", "image_url": URL}]
PLACES_OF_PARTS = {
    "user": (PARTS, lambda part: said("user", [part])),
    "system": ([*TEXT_PARTS, FILE], lambda part: said("system", [part])),
    "developer": ([*TEXT_PARTS, FILE], lambda part: said("developer", [part])),
    "assistant": ([*TEXT_PARTS, FILE], lambda part: said("assistant", [part])),
    "result": (PARTS, lambda part: {"type": "function_call_output", "call_id": "c", "output": [part]}),
}


def said(role, content):
    return {"role": role, "content": content}


def document(source, **fields):
    return {"type": "document", "source": {"type": source, **fields}}


def kinds_of(annotation):
    """Returns the values of `type` in a union of a package's types."""
    if isinstance(annotation, str):
        return {annotation}
    if isinstance(annotation, type) and "type" in getattr(annotation, "__annotations__", {}):
        return kinds_of(typing.get_type_hints(annotation)["type"])
    return {kind for member in typing.get_args(annotation) for kind in kinds_of(member)}


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    return Sqlite(tmp_path_factory.mktemp("sqlite"))


@pytest.fixture(scope="module")
def translated(shared_engine, server, tmp_path_factory):
    """Sends a request for a message to a gateway that translates it."""
    tokens = tmp_path_factory.mktemp("tokens") / "tokens"
    key = {"x-api-key": token(tokens, "ada")}
    with Gateway(shared_engine.url, server.endpoint, "--tokens-file", tokens) as gateway:
        yield lambda body: send(gateway, "/v1/messages", {"model": MODEL, "max_tokens": 9} | body, key)


def outcome(engine, reply, kind):
    if reply.start == 400 and f"'{kind}'" in reply.json["error"]["message"]:
        return "refused"
    if reply.start != 200:
        return reply.body
    request = json.dumps(engine.requests[-1])
    return "passed" if RENT in request or URL in request else "dropped"


def check(engine, kinds, accepted, ask):
    """Sends each accepted sample, and a bare object of every other kind."""
    samples = {kind: {"type": kind} for kind in {*kinds, "unknown"}} | {sample["type"]: sample for sample in accepted}
    outcomes = {kind: outcome(engine, ask(sample), kind) for kind, sample in samples.items()}
    assert outcomes == {kind: "passed" if sample in accepted else "refused" for kind, sample in samples.items()}


@pytest.mark.parametrize("place", PLACES)
def test_each_block_of_a_message_is_passed_or_refused(engine, translated, place):
    kinds = kinds_of(anthropic_types("content_block_param").ContentBlockParam)
    kinds |= kinds_of(anthropic_types("beta.beta_content_block_param").BetaContentBlockParam)
    kinds |= kinds_of(anthropic_types("tool_result_block_param").Content)
    assert {"document", "mcp_tool_use", "browser_state"} <= kinds
    accepted, request = PLACES[place]
    check(engine, kinds, accepted, lambda block: translated(request(block)))


@pytest.mark.parametrize(
    ("kind", "accepted"),
    [
        ("image", [IMAGE["source"], {"type": "base64", "media_type": "image/png", "data": RENT}]),
        ("document", [DOCUMENT["source"], {"type": "text", "data": RENT}, {"type": "content", "content": RENT}]),
    ],
)
def test_each_source_is_passed_or_refused(engine, translated, kind, accepted):
    kinds = kinds_of(anthropic_types(f"{kind}_block_param").Source)
    assert {"file", "url"} <= kinds
    request = PLACES["user"][1]
    check(engine, kinds, accepted, lambda source: translated(request({"type": kind, "source": source})))


def test_a_document_keeps_its_place_title_context_and_images(engine, translated):
    first = DOCUMENT | {"title": "Lease", "context": "From 2020"}
    translated({"messages": [said("user", [first, TEXT, document("content", content=[IMAGE, TEXT])])]})
    assert engine.prompt()[0][1] == [
        {"type": "text", "text": f"<document>\n{RENT}\n<context>From 2020</context>\n<name>Lease</name>\n</document>"},
        TEXT,
        {"type": "text", "text": f"<document>\n[image]\n{RENT}\n<name></name>\n</document>"},
        {"type": "image_url", "image_url": {"url": URL}},
    ]


def test_the_model_learns_the_examples_of_a_tool_and_how_it_has_ended(engine, translated):
    tool = {"name": "f", "description": "Pays.", "input_schema": {}, "input_examples": [{"a": 1}]}
    ends = [{"is_error": False}, {"is_error": True}, {"status": "failed"}, {"status": "running"}]
    translated({"tools": [tool], "messages": [said("user", [RESULT | end for end in ends])]})
    assert engine.requests[-1]["tools"][0]["function"]["description"] == 'Pays.\n\nExamples of its input: [{"a":1}]'
    openings = ["", "The tool has failed.\n", "The tool has failed.\n", "The tool is still running.\n"]
    assert engine.prompt() == [("tool", opening + RENT) for opening in openings]


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ({"messages": [said("user", [document("base64", data=PDF[:100])])]}, "damaged PDF"),
        ({"messages": [said("user", [document("base64", data="?")])]}, "base64"),
        ({"messages": [said("user", [DOCUMENT] * 101)]}, "100 files"),
        ({"messages": [said("user", [RENT])]}, "'messages[0].content[0]'"),
        ({"messages": [said("user", [RESULT | {"content": TEXT}])]}, "'messages[0].content[0].content'"),
        ({"system": TEXT}, "'system'"),
        ({"system": [{"type": "text", "text": [RENT]}]}, "'system[0].text'"),
        ({"tools": [{"type": "mcp_toolset", "mcp_server_name": "wiki"}]}, "'mcp_toolset'"),
        ({"thread": {"type": "continue", "previous_message_id": "msg_1"}}, "'thread'"),
    ],
)
def test_content_that_cannot_be_read_is_refused(engine, translated, body, words):
    reply = translated({"messages": [said("user", "hi")]} | body)
    assert (reply.start, engine.requests) == (400, [])
    assert words in reply.json["error"]["message"]


def ask_with(gateway, item):
    history = [said("user", "hi"), CALL, item, said("assistant", "Yes.")]
    return send(gateway, "/v1/responses", {"model": MODEL, "input": history, "store": False})


def test_each_item_of_a_response_is_passed_or_refused(engine, database_gateway):
    kinds = kinds_of(responses.ResponseInputItemParam) - INDIRECT_ITEMS
    assert kinds > set(ITEMS)
    accepted = [{"type": kind, "call_id": "c", **fields} for kind, fields in ITEMS.items()]
    check(engine, kinds, accepted, lambda item: ask_with(database_gateway, item))


@pytest.mark.parametrize("place", PLACES_OF_PARTS)
def test_each_part_of_an_item_is_passed_or_refused(engine, database_gateway, place):
    unions = (responses.ResponseInputContentParam, responses.response_output_message_param.Content)
    kinds = {kind for union in (*unions, responses.ResponseInputAudioParam) for kind in kinds_of(union)}
    accepted, item = PLACES_OF_PARTS[place]
    # The refusal of an image must not be that of a missing field.
    image = {"image_url": URL}
    check(engine, kinds, accepted, lambda part: ask_with(database_gateway, item(image | part)))


def test_what_a_hosted_tool_has_found_stays_in_a_stored_history(engine, database_gateway):
    search = {"type": "file_search_call", "id": "fs_1", "results": [{"text": RENT}]}
    first, _ = respond(database_gateway, input=[said("user", "hi"), search])
    respond(database_gateway, input="And?", previous_response_id=first["id"])
    _, call, result, *_ = engine.requests[-1]["messages"]
    assert call["tool_calls"][0]["function"]["name"] == "file_search_call"
    assert (result["tool_call_id"], json.loads(result["content"])) == ("fs_1", {"results": search["results"]})
