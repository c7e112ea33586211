"""Calls every route of the gateway, and collects its replies."""

import http.client
import json
import sys
from collections import defaultdict
from contextlib import closing
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "gateway"))

from build import TIMEOUT_SECONDS
from scripted_engine import CRASH, MODEL, ScriptedEngine, call
from servers import Host
from testbed import own_host

MESSAGE = {"role": "user", "content": "Hello"}
TOOL = {"type": "function", "name": "weather", "parameters": {"type": "object"}}
TURN = {"model": MODEL, "input": "Hello", "instructions": "Be brief.", "tools": [TOOL], "metadata": {"user": "ann"}}
TURN |= {"temperature": 0, "top_p": 1, "max_output_tokens": 99, "truncation": "auto", "prompt_cache_key": "key"}
ANSWER = ({"reasoning_content": "Look it up."}, "One moment.", call(0, "call_1", "weather", "{}"))


class GatewayTour:
    """The titles in `replies` name the route, the status, and the error's code or the event, so these count too."""

    def __init__(self, host: Host, endpoint: str):
        self.replies: dict[str, list] = defaultdict(list)
        self.ids = {"model": MODEL}
        self.address = f"{own_host()}:8100"
        self.engine = host.enter_context(ScriptedEngine())
        flags = [f"--listen={self.address}", f"--engine={self.engine.url}", f"--endpoint={endpoint}"]
        host.start(host.build.programs / "kvkeep-gateway", *flags, ready="is ready")
        self.stateless()
        self.responses()
        self.conversations()

    def send(self, route: str, body: dict | None = None) -> dict:
        """Returns the reply, or its last event."""
        method, path = route.format(**self.ids).split()
        with closing(http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
            reply = connection.getresponse()
            text = reply.read().decode()
        events = [line.removeprefix("data: ") for line in text.splitlines() if line.startswith("data: {")]
        for document in map(json.loads, events or [text]):
            detail = f" event {document['type']}" if events else ""
            detail += f" {document['error']['code']}" if reply.status >= 400 else ""
            self.replies[f"{route}: {reply.status}{detail}"].append(document)
        return document

    def stateless(self) -> None:
        for path in ("/health", "/v1/models", "/v1/models/{model}", "/v1/absent"):
            self.send(f"GET {path}")
        # These bodies pass through unchanged, so the same one serves all three routes.
        for path in ("chat/completions", "completions", "embeddings"):
            self.send(f"POST /v1/{path}", {"model": MODEL, "messages": [MESSAGE]})

    def responses(self) -> None:
        for steps, finish in ((ANSWER, "tool_calls"), (["Cut"], "length"), (["Lost", CRASH], "stop")):
            for stream in (True, False):
                self.engine.say(*steps, finish=finish)
                self.send("POST /v1/responses", TURN | {"stream": stream})
        first = self.send("POST /v1/responses", TURN)["id"]
        self.ids["id"] = self.send("POST /v1/responses", TURN | {"previous_response_id": first})["id"]
        self.send("GET /v1/responses/{id}/input_items?order=asc&limit=9")
        for method in ("GET", "DELETE", "GET"):
            self.send(f"{method} /v1/responses/{{id}}")

    def conversations(self) -> None:
        self.ids["id"] = self.send("POST /v1/conversations", {"items": [MESSAGE], "metadata": {"user": "ann"}})["id"]
        self.send("POST /v1/conversations/{id}", {"metadata": {"user": "bob"}})
        self.ids["item"] = self.send("POST /v1/conversations/{id}/items", {"items": [MESSAGE]})["data"][0]["id"]
        self.engine.say(*ANSWER, finish="tool_calls")
        self.send("POST /v1/responses", TURN | {"conversation": self.ids["id"]})
        self.send("GET /v1/conversations/{id}/items?order=asc&limit=9&after={item}")
        for path in ("/v1/conversations/{id}/items/{item}", "/v1/conversations/{id}"):
            for method in ("GET", "DELETE", "GET"):
                self.send(f"{method} {path}")
