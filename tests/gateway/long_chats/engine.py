"""An engine with a small context, which knows what each of its summaries stands for."""

import json
import random
from dataclasses import dataclass, field

from raw_http import stream_of
from scripted_engine import Handler, ScriptedEngine, call

from .marks import MESSAGE_TOKENS, TOKEN_BYTES, Writer, marks_in, tokens_in

CONTEXT = 1024
REFUSES = "refuses"
"""Like vLLM, this model refuses a prompt that leaves no room for `max_tokens`."""
CUTS = "cuts"
"""Like llama.cpp, this one cuts the answer off instead."""
SILENT = "silent"
"""This one also cuts, and does not tell the size of its context."""


@dataclass
class Script:
    """What the model writes during one request to the gateway."""

    rng: random.Random
    rambling: float
    """The probability that a summary exceeds its limit."""
    answer: str = ""
    calls: dict[str, str] = field(default_factory=dict)
    """The arguments for each id."""
    prompt: list[dict] = field(default_factory=list)
    """The messages that it has answered."""

    @property
    def tokens(self) -> int:
        return tokens_in(self.answer) + sum(map(tokens_in, self.calls.values()))


class SmallEngine(ScriptedEngine):
    script: Script

    def __init__(self) -> None:
        super().__init__()
        self.RequestHandlerClass = SmallHandler
        self.writer = Writer()
        self.summaries: dict[str, set[str]] = {}

    def known_from(self, messages: list[dict]) -> set[str]:
        """Returns the marks that the model reads, directly or through summaries."""
        return set().union(*(self.summaries.get(mark, {mark}) for mark in marks_in(messages)))

    def summarize(self, messages: list[dict]) -> str:
        """The mark comes last, so a summary that is cut off stands for nothing."""
        mark = self.writer.mark()
        self.summaries[mark] = self.known_from(messages)
        rambles = self.script.rng.random() < self.script.rambling
        return "and " * (CONTEXT if rambles else self.script.rng.randint(5, 50)) + mark


def prompt_tokens(request: dict) -> int:
    messages = request["messages"]
    texts = [message["content"] for message in messages]
    texts += [made["function"]["arguments"] for message in messages for made in message.get("tool_calls", ())]
    texts += map(json.dumps, request.get("tools", ()))
    return sum(MESSAGE_TOKENS + tokens_in(text) for text in texts)


class SmallHandler(Handler):
    protocol_version = "HTTP/1.1"

    def reply(self, status: int, body: dict | bytes) -> None:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response_only(status)
        self.send_header("Content-Type", "text/event-stream" if data is body else "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def do_GET(self) -> None:
        models = [{"id": SILENT}, *({"id": name, "max_model_len": CONTEXT} for name in (REFUSES, CUTS))]
        self.reply(*((200, {"data": models}) if self.path == "/v1/models" else (404, {})))

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path != "/v1/chat/completions":
            return self.reply(404, {})
        size = prompt_tokens(request)
        limit = request.get("max_tokens")
        if size + (limit if limit and request["model"] == REFUSES else 1) > CONTEXT:
            return self.reply(400, {"error": {"message": "The request exceeds the available context size."}})
        script = self.script_for(request)
        written = min(script.tokens, limit or CONTEXT, CONTEXT - size)
        deltas = [{"content": script.answer[: written * TOKEN_BYTES]}]
        finish = "stop" if written == script.tokens else "length"
        # A call that is cut off counts in the usage, but the parser holds it back.
        if script.calls and finish == "stop":
            deltas += [call(index, name, "look", text) for index, (name, text) in enumerate(script.calls.items())]
            finish = "tool_calls"
        chunks = [{"choices": [{"index": 0, "delta": delta}]} for delta in deltas]
        chunks[-1]["choices"][0]["finish_reason"] = finish
        usage = {"prompt_tokens": size, "completion_tokens": written, "total_tokens": size + written}
        return self.reply(200, stream_of(*chunks, {"choices": [], "usage": usage}) + b"data: [DONE]\n\n")

    def script_for(self, request: dict) -> Script:
        script = self.server.script
        # Such a request only counts or caches its prompt, and can arrive during a later turn.
        if request.get("max_tokens") == 1:
            return Script(script.rng, 0, "and and ")
        if "Summarize this conversation" in request["messages"][-1]["content"]:
            return Script(script.rng, 0, self.server.summarize(request["messages"]))
        script.prompt = request["messages"]
        return script
