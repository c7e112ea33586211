"""What a user sends to the command's port: chats to an engine, and turns of conversations to the gateway."""

import contextlib
import itertools
import json
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException

HOST = "127.0.0.1"
PORT = 8000
PROMPT = "Tell me about the house by the river. " * 8
TOKENS = 5


@dataclass(frozen=True)
class Turn:
    session: str
    text: str | None
    """None unless the answer has arrived whole."""


class Client:
    def __init__(self, has_gateway: bool, seconds: float) -> None:
        self._has_gateway = has_gateway
        self._seconds = seconds
        self._numbers = itertools.count()

    def fetch(self, path: str, body: object = None, session: str | None = None) -> str | None:
        """Returns the body of a successful reply."""
        headers = {"Content-Type": "application/json"} | ({"X-Session-ID": session} if session else {})
        connection = HTTPConnection(HOST, PORT, timeout=self._seconds)
        with contextlib.suppress(OSError, HTTPException), contextlib.closing(connection):
            connection.request(*(("GET", path, None) if body is None else ("POST", path, json.dumps(body))), headers)
            reply = connection.getresponse()
            return reply.read().decode() if reply.status == 200 else None
        return None

    def ask(self) -> Turn:
        """Each turn begins a session of its own."""
        common = {"model": "model", "temperature": 0, "stream": True}
        return self._converse(common) if self._has_gateway else self._chat(common)

    def _chat(self, common: dict) -> Turn:
        session = f"chat-{next(self._numbers):03}"
        body = common | {"messages": [{"role": "user", "content": PROMPT}], "max_tokens": TOKENS}
        choices = [each for event in self._events("/v1/chat/completions", body, session) for each in event["choices"]]
        is_whole = choices and choices[-1]["finish_reason"] in ("stop", "length")
        return Turn(session, "".join(each["delta"].get("content") or "" for each in choices) if is_whole else None)

    def _converse(self, common: dict) -> Turn:
        if not (created := self.fetch("/v1/conversations", {})):
            return Turn("", None)
        session = json.loads(created)["id"]
        body = common | {"conversation": session, "input": PROMPT, "max_output_tokens": TOKENS}
        events = self._events("/v1/responses", body)
        is_whole = events and events[-1]["type"] in ("response.completed", "response.incomplete")
        text = "".join(event["delta"] for event in events if event["type"] == "response.output_text.delta")
        return Turn(session, text if is_whole else None)

    def _events(self, path: str, body: dict, session: str | None = None) -> list[dict]:
        lines = (self.fetch(path, body, session) or "").split("\n")[:-1]
        events = [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: {")]
        return [event for event in events if "choices" in event or "type" in event]

    def has_messages(self, turn: Turn) -> bool:
        items = json.loads(self.fetch(f"/v1/conversations/{turn.session}/items") or "{}").get("data", [])
        return turn.text in ["".join(part["text"] for part in item["content"]) for item in items]
