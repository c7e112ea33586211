"""Random conversations of an agent with every kind of tool, in the ways in which clients keep their history."""

import json
import random
import urllib.request
from typing import NamedTuple

from programs import DIRECT, Gateway, http
from references import events_of
from scripted_engine import MODEL, ScriptedEngine, arguments, call

STYLES = ("previous", "conversation", "items", "references", "encrypted", "unstored", "mixed")
CITY = {"type": "object", "properties": {"city": {"type": "string"}}}
WEATHER = {"type": "function", "name": "weather", "parameters": CITY}
GRAMMAR = {"type": "grammar", "syntax": "lark", "definition": "start: /.+/"}
EDIT = {"type": "custom", "name": "edit", "format": GRAMMAR}
SEARCH = {"type": "tool_search", "execution": "client"}
SCREENSHOT = {"type": "computer_screenshot", "image_url": "data:image/png;base64,AA"}
TEXT = 'a "b"\\\n\té 😀'


def namespace(name: str, *tools: dict) -> dict:
    return {"type": "namespace", "name": name, "description": f"About {name}.", "tools": list(tools)}


class Use(NamedTuple):
    """A tool, the call that the model writes, the item that the client must get, and the client's result."""

    tool: dict
    function: str
    arguments: dict
    item: dict
    result: dict


def use(tool: dict, function: str, written: dict, kind: str, item: dict, **result: object) -> Use:
    result = {"type": f"{kind}_output"} | (result or {"output": "outcome"})
    return Use(tool, function, written, {"type": kind} | item, result)


OSLO = {"city": "Oslo"}
CALLED = {"name": "weather", "arguments": '{"city":"Oslo"}'}
EDITED = {"name": "edit", "input": TEXT}
CLICK = {"type": "click", "button": "left", "x": 1, "y": 2}
UPDATE = {"type": "update_file", "path": "a", "diff": "@@\n-a\n+b\n"}
DELETE = {"type": "delete_file", "path": "a"}
PREVIEW = {"type": "computer_use_preview", "environment": "linux", "display_width": 8, "display_height": 6}
LATE = namespace("late", WEATHER | {"defer_loading": True}, EDIT | {"defer_loading": True})
USES = {
    "function": use(WEATHER, "weather", OSLO, "function_call", CALLED),
    "custom": use(EDIT, "edit", {"input": TEXT}, "custom_tool_call", EDITED),
    "member": use(namespace("a__b", WEATHER), "a__b__weather", OSLO, "function_call", CALLED | {"namespace": "a__b"}),
    "custom member": use(namespace("c", EDIT), "c__edit", {"input": TEXT}, "custom_tool_call", EDITED | {"namespace": "c"}),
    "shell": use({"type": "shell"}, "shell", {"commands": ["ls"], "timeout_ms": 5}, "shell_call",
        {"action": {"commands": ["ls"], "timeout_ms": 5, "max_output_length": None}},
        output=[{"stdout": "outcome", "stderr": "", "outcome": {"type": "exit", "exit_code": 0}}]),
    "local shell": use({"type": "local_shell"}, "local_shell", {"command": ["ls", "-l"]}, "local_shell_call",
        {"action": {"type": "exec", "command": ["ls", "-l"], "env": {}}}),
    "patch": use({"type": "apply_patch"}, "apply_patch", UPDATE, "apply_patch_call", {"operation": UPDATE},
        status="completed", output="outcome"),
    "deletion": use({"type": "apply_patch"}, "apply_patch", DELETE | {"diff": ""}, "apply_patch_call",
        {"operation": DELETE}, status="failed", output="outcome"),
    "search": use(SEARCH, "tool_search", {"query": "late"}, "tool_search_call", {"arguments": {"query": "late"}},
        type="tool_search_output", execution="client", tools=[LATE]),
    "computer": use({"type": "computer"}, "computer", {"actions": [CLICK, {"type": "wait"}]}, "computer_call",
        {"actions": [CLICK | {"keys": None}, {"type": "wait"}]}, output=SCREENSHOT),
    "preview": use(PREVIEW, "computer", {"action": CLICK}, "computer_call", {"action": CLICK | {"keys": None}},
        output=SCREENSHOT),
}  # fmt: skip
FOUND = [
    known._replace(
        function="call_found_tool",
        arguments={"name": f"late__{known.function}", "arguments": known.arguments},
        item=known.item | {"namespace": "late"},
    )
    for known in (USES["function"], USES["custom"])
]


def respond(gateway: Gateway, headers: dict | None = None, **body: object) -> tuple[dict, list[dict]]:
    """Returns a response and its events as they were sent."""
    url = f"{gateway.url}/responses"
    body = {"model": MODEL} | body
    if not body.get("stream"):
        status, response = http(url, body)
        assert status == 200, response
        return response, []
    headers = {"Content-Type": "application/json"} | (headers or {})
    with DIRECT.open(urllib.request.Request(url, json.dumps(body).encode(), headers)) as reply:
        stream = reply.read()
    assert stream.endswith(b"data: [DONE]\n\n") == ("OpenResponses-Version" in headers)
    events = events_of(stream)
    return events[-1]["response"], events


class Exchange(NamedTuple):
    given: list[dict]
    """The new input."""
    requests: list[dict]
    """What the engine has received: two requests, if the model has violated `tool_choice`."""
    written: dict
    """The model's answer, as a client of the engine alone would send it back."""
    response: dict
    events: list[dict]


class AgentChat:
    def __init__(
        self, gateway: Gateway, engine: ScriptedEngine, seed: int, uses: list[Use], max_calls: int = 3
    ) -> None:
        self.gateway = gateway
        self.engine = engine
        self.random = random.Random(seed)
        self.max_calls = max_calls
        self.style = STYLES[seed % len(STYLES)]
        self.uses = list(uses)
        self.history = []
        self.results = []
        self.previous = None
        self.options = {"store": self.style != "unstored", "instructions": self.random.choice([None, "Be brief."])}
        tools = [*(each.tool for each in uses), {"type": "web_search"}]
        if self.chance(0.3):
            self.results.append({"type": "additional_tools", "role": "developer", "tools": tools})
        else:
            self.options["tools"] = tools
        if self.style == "conversation":
            self.options["conversation"] = http(f"{gateway.url}/conversations", {})[1]["id"]

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def word(self) -> str:
        return f"w{self.random.getrandbits(32):08x}"

    def next_input(self) -> list[dict]:
        given = self.results
        self.results = []
        if not self.history or (not given and self.chance(0.8)):
            given.append({"role": "user", "content": self.word()})
        if self.history and USES["search"] in self.uses and self.chance(0.2):
            given.append({"type": "additional_tools", "role": "developer", "tools": [WEATHER | {"name": self.word()}]})
        while not given or self.chance(0.4):
            note = {"role": self.random.choice(["system", "developer"]), "content": self.word()}
            given.insert(self.random.randint(0, len(given)), note)
        return given

    def script(self, used: list[Use]) -> dict:
        written = {"role": "assistant", "content": "" if used and self.chance(0.7) else self.word()}
        if not (used and written["content"]) and self.chance(0.7):
            written["reasoning_content"] = self.word()
        steps = [dict(written)]
        for index, each in enumerate(used):
            text = json.dumps(each.arguments, separators=(",", ":"))
            name = self.word()
            size = self.random.randint(1, 20)
            steps += [call(index, name, each.function)]
            steps += [arguments(index, text[start : start + size]) for start in range(0, len(text), size)]
            function = {"name": each.function, "arguments": text}
            written.setdefault("tool_calls", []).append({"id": name, "type": "function", "function": function})
        self.engine.say(*steps)
        return written

    def choice(self, used: list[Use]) -> object:
        allowed = {"type": "allowed_tools", "tools": [each.tool for each in used] or [WEATHER]}
        can_restrict = not any(each in FOUND for each in used) and (used or USES["function"] in self.uses)
        return self.random.choice(["auto", "required" if used else "none", allowed if can_restrict else "auto"])

    def kept(self, item: dict) -> dict:
        if self.style == "references":
            return {"type": "item_reference", "id": item["id"]}
        if self.style in ("encrypted", "unstored") and item["type"] == "reasoning":
            return {"type": "reasoning", "summary": [], "encrypted_content": item["encrypted_content"]}
        return json.loads(json.dumps(item, sort_keys=True))

    def turn(self, used: list[Use] | None = None) -> Exchange:
        if used is None:
            count = self.random.randint(1, self.max_calls) if self.uses and self.chance(0.6) else 0
            used = self.random.choices(self.uses, k=count)
        given = self.next_input()
        first = len(self.engine.requests)
        self.history += given
        body = {"input": given, "stream": self.chance(0.5), "tool_choice": self.choice(used)}
        body["reasoning"] = self.random.choice([None, {"summary": "auto"}])
        if self.style == "previous" or (self.style == "mixed" and self.chance(0.5)):
            body["previous_response_id"] = self.previous
        elif self.style != "conversation":
            body["input"] = self.history
        if not used and isinstance(body["tool_choice"], dict) and len(self.uses) > 1:
            written = {"role": "assistant", "content": self.word()}
            self.engine.say(call(0, "forbidden", "shell", "{}"))
            self.engine.say(json.dumps({"answer": written["content"]}))
        else:
            written = self.script(used)
        response, events = respond(self.gateway, **self.options, **body)

        calls = [item for item in response["output"] if "call_id" in item]
        for each, item in zip(used, calls, strict=True):
            assert each.item.items() <= item.items(), (each, item)
            self.results.append(each.result | {"call_id": item["call_id"]})
        self.uses += FOUND * (USES["search"] in used)
        self.history += map(self.kept, response["output"])
        self.previous = response["id"]
        return Exchange(given, self.engine.requests[first:], written, response, events)
