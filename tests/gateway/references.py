"""What others have published: chat templates, and the schemas of the Responses and Messages APIs.

OpenAI's schema is that of its package's types, which are generated from it. KVKEEP_TEST_OPENAPI can also name its openapi.json.
"""

import functools
import importlib
import json
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pydantic
from jsonschema import Draft202012Validator
from openai.types.responses import Response, ResponseItem, ResponseStreamEvent
from testbed.build import ROOT

# Open Responses describes functions, and leaves other tools to each provider.
OPEN_TYPES = {"function", "message", "function_call", "function_call_output", "reasoning", "compaction"}


@functools.cache
def packages() -> Path:
    folder = ROOT / "target/references"
    command = [ROOT / "ops/deps/venv", folder, Path(__file__).with_suffix(".txt")]
    subprocess.run(command, env=os.environ | {"PIP_NO_DEPS": "1"}, check=True)
    return next(folder.glob("lib/*/site-packages"))


def template(name: str) -> Path:
    return packages() / f"trl/chat_templates/{name}.jinja"


def anthropic_types(module: str) -> ModuleType:
    """Imports a module of `anthropic.types` without the client, whose dependencies are not installed."""
    package = sys.modules.setdefault("anthropic", ModuleType("anthropic"))
    package.__path__ = [str(packages() / "anthropic")]
    return importlib.import_module(f"anthropic.types.{module}")


class OpenApi:
    def __init__(self, file: Path) -> None:
        document = json.loads(file.read_text())
        self.validator = Draft202012Validator(document)
        self.schemas = document["components"]["schemas"]
        stream = document["paths"]["/responses"]["post"]["responses"]["200"]["content"]["text/event-stream"]
        events = self.resolved(stream["schema"])
        for event in map(self.resolved, events.get("oneOf") or events["anyOf"]):
            self.schemas[event["properties"]["type"]["enum"][0]] = event

    def resolved(self, schema: dict) -> dict:
        return self.schemas[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema

    def check(self, name: str, value: dict) -> None:
        """`name` is that of a schema, or the type of an event."""
        self.validator.evolve(schema=self.schemas[name]).validate(value)


open_api = functools.cache(OpenApi)
sdk_type = functools.cache(pydantic.TypeAdapter)


def open_responses() -> OpenApi:
    return open_api(packages() / "openresponses/openapi/2026-04-24.json")


def check_openai(kind: object, name: str, value: dict) -> None:
    sdk_type(kind).validate_json(json.dumps(value), strict=True)
    if file := os.environ.get("KVKEEP_TEST_OPENAPI"):
        open_api(Path(file)).check(name, value)


def without_extensions(response: dict) -> dict:
    def known(entries: list[dict]) -> list[dict]:
        return [entry for entry in entries if entry["type"] in OPEN_TYPES]

    response = response | {name: known(response[name]) for name in ("tools", "output")}
    match response["tool_choice"]:
        case {"tools": tools}:
            response["tool_choice"] = response["tool_choice"] | {"tools": known(tools)}
        case {"type": kind} if kind != "function":
            response["tool_choice"] = "required"
    # Open Responses allows only null here, and OpenAI only an object.
    if "schema" in response["text"]["format"]:
        response["text"] = response["text"] | {"format": response["text"]["format"] | {"schema": None}}
    return response


def check_response(response: dict) -> None:
    check_openai(Response, "Response", response)
    open_responses().check("ResponseResource", without_extensions(response))
    # OpenAI's description requires this field, and its package does not.
    assert all("logprobs" in item["content"][0] for item in response["output"] if item["type"] == "message")


def check_item(item: dict) -> None:
    check_openai(ResponseItem, "ItemResource", item)
    if item["type"] in OPEN_TYPES:
        open_responses().check("ItemField", item)


def check_events(events: list[dict], is_open_responses: bool = False) -> None:
    """The two schemas have different names for the events of raw reasoning, between which the client chooses."""
    assert [event["sequence_number"] for event in events] == list(range(len(events)))
    for event in events:
        kind = event["type"]
        if not (is_open_responses and kind.startswith("response.reasoning.")):
            check_openai(ResponseStreamEvent, kind, event)
        is_extension = "custom_tool" in kind or ("item" in event and event["item"]["type"] not in OPEN_TYPES)
        if "response" in event:
            open_responses().check(kind, event | {"response": without_extensions(event["response"])})
        elif not is_extension and (is_open_responses or not kind.startswith("response.reasoning_text.")):
            open_responses().check(kind, event)


def events_of(stream: bytes) -> list[dict]:
    return [json.loads(line[6:]) for line in stream.splitlines() if line.startswith(b"data: {")]
