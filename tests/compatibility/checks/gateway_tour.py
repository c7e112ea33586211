"""Calls every route of the gateway, and collects its replies."""

import http.client
import json
import sys
from collections import defaultdict
from contextlib import closing
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "gateway"))

from agent_chats import USES
from build import TIMEOUT_SECONDS, run
from scripted_engine import CRASH, MODEL, ScriptedEngine, call
from servers import Host
from testbed import own_host

MESSAGE = {"role": "user", "content": "Hello"}
TOOL = {"type": "function", "name": "weather", "parameters": {"type": "object"}}
TURN = {"model": MODEL, "input": "Hello", "instructions": "Be brief.", "tools": [TOOL], "metadata": {"user": "ann"}}
TURN |= {"temperature": 0, "top_p": 1, "max_output_tokens": 99, "truncation": "auto", "prompt_cache_key": "key"}
ANSWER = ({"reasoning_content": "Look it up."}, "One moment.", call(0, "call_1", "weather", "{}"))
TOKEN = {"token": "a", "logprob": -0.25, "bytes": [97]}
# The scripted engine answers all of these like a chat completion.
ENGINE_ROUTES = ("messages", "messages/count_tokens", "completion", "infill", "embedding", "rerank", "reranking")
ENGINE_ROUTES += ("tokenize", "detokenize", "apply-template", "chat/completions/input_tokens")
FORM_FIELDS = {'"purpose"': "user_data", '"user"': "ann", '"file"; filename="note"': "A note"}
FORM = "".join(
    f"--x\r\nContent-Disposition: form-data; name={name}\r\n\r\n{value}\r\n" for name, value in FORM_FIELDS.items()
)


class GatewayTour:
    """The titles in `replies` name the route, the status, and the error's code or the event, so these count too."""

    def __init__(self, host: Host, endpoint: str, key: str):
        """`key` is an access token in the host's file `tokens`."""
        self.replies: dict[str, list] = defaultdict(list)
        self.ids = {"model": MODEL}
        self.host = host
        self.endpoint = endpoint
        self.program = host.build.programs / "kvkeep-gateway"
        self.engine = host.enter_context(ScriptedEngine())
        self.start("")
        self.stateless()
        self.responses()
        self.conversations()
        self.agents()
        self.start("with tenants, ", "--tokens-file=tokens")
        self.messages(key)
        self.start("with a database, ", "--database=chats.db")
        self.send("GET /ready")
        self.responses()
        self.conversations()
        # From here on, the gateway also asks the engine in the background, which would take a scripted answer.
        self.compaction()
        self.files_and_users()

    def start(self, prefix: str, *flags: str) -> None:
        """Continues with another gateway, whose titles begin with `prefix`."""
        self.address = f"{own_host()}:8100"
        self.prefix = prefix
        places = [f"--listen={self.address}", f"--engine={self.engine.url}", f"--endpoint={self.endpoint}"]
        self.host.start(self.program, *places, *flags, ready="is ready")

    def send(self, route: str, body: dict | str | None = None, headers: dict | None = None) -> dict:
        """Returns the reply, or its last event."""
        method, path = route.format(**self.ids).split()
        with closing(http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)) as connection:
            content = json.dumps(body) if isinstance(body, dict) else body
            connection.request(method, path, content, {"Content-Type": "application/json"} | (headers or {}))
            reply = connection.getresponse()
            text = reply.read().decode()
        events = [line.removeprefix("data: ") for line in text.splitlines() if line.startswith("data: {")]
        match reply.getheader("Content-Type"):
            case "application/jsonl":
                documents = map(json.loads, text.splitlines())
            case "application/octet-stream":
                documents = [{"content": text}]
            case _:
                documents = map(json.loads, events or [text])
        for document in documents:
            detail = f" event {document['type']}" if events else ""
            if reply.status >= 400:
                # Anthropic's errors have no code.
                detail += f" {document['error'].get('code', document['error'].get('type'))}"
            self.replies[f"{self.prefix}{route}: {reply.status}{detail}"].append(document)
        return document

    def command(self, line: str) -> str:
        printed = run(self.program, "user", *line.split(), "--database=chats.db", cwd=self.host.folder).stdout
        self.replies[f"kvkeep-gateway user {line}"] = list(map(json.loads, printed.splitlines()))
        return printed

    def stateless(self) -> None:
        for path in ("/health", "/ready", "/v1/models", "/v1/models/{model}", "/v1/absent"):
            self.send(f"GET {path}")
        # These bodies pass through unchanged, so the same one serves all routes.
        for path in ("chat/completions", "completions", "embeddings", *ENGINE_ROUTES):
            self.send(f"POST /v1/{path}", {"model": MODEL, "messages": [MESSAGE]})
        self.send("POST /responses", TURN)
        self.send("POST /reset_prefix_cache", {})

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

    def agents(self) -> None:
        for use in USES.values():
            self.engine.say(call(0, "call_1", use.function, json.dumps(use.arguments)), finish="tool_calls")
            self.send("POST /v1/responses", TURN | {"tools": [use.tool], "stream": True})
        scored = {"content": "a", "logprobs": {"content": [TOKEN | {"top_logprobs": [TOKEN]}]}}
        include = ["message.output_text.logprobs", "reasoning.encrypted_content"]
        self.engine.say(ANSWER[0], scored)
        options = {"include": include, "top_logprobs": 1, "reasoning": {"summary": "auto"}}
        self.send("POST /v1/responses", TURN | options | {"stream": True})
        self.engine.say(*ANSWER, finish="tool_calls")
        self.send("POST /v1/responses", TURN | {"stream": True}, {"OpenResponses-Version": "latest"})

    def messages(self, key: str) -> None:
        """For tenants, the gateway translates Anthropic's Messages itself."""
        body = {"model": MODEL, "max_tokens": 99, "messages": [MESSAGE]}
        body |= {"tools": [{"name": "weather", "input_schema": {"type": "object"}}]}
        for stream in (True, False):
            self.engine.say(*ANSWER, finish="tool_calls")
            self.send("POST /v1/messages", body | {"stream": stream}, {"x-api-key": key})
        self.send("POST /v1/messages", body)
        self.send("GET /v1/models")

    def compaction(self) -> None:
        self.send("POST /v1/responses", TURN | {"input": [MESSAGE, {"type": "compaction_trigger"}], "stream": True})
        for path in ("/v1/responses/compact", "/responses/compact"):
            self.send(f"POST {path}", {"model": MODEL, "input": [MESSAGE]})

    def files_and_users(self) -> None:
        form = {"Content-Type": "multipart/form-data; boundary=x"}
        self.ids["id"] = self.send("POST /v1/files", FORM + "--x--\r\n", form)["id"]
        for path in ("?purpose=user_data&order=asc&limit=9", "/{id}", "/{id}/content"):
            self.send(f"GET /v1/files{path}")
        conversation = self.send("POST /v1/conversations", {"items": [MESSAGE], "user": "ann"})["id"]
        question = {"role": "user", "content": [{"type": "input_file", "file_id": self.ids["id"]}]}
        self.send("POST /v1/responses", TURN | {"input": [question], "conversation": conversation, "user": "ann"})
        self.send("POST /v1/responses", TURN | {"user": "ann", "prompt_cache_retention": "24h"})
        for path in ("", "/ann", "/ann/conversations", "/ann/export"):
            self.send(f"GET /v1/users{path}")
        for line in ("list", "list ann", "export ann"):
            self.command(line)
        for route in ("DELETE /v1/files/{id}", "GET /v1/files/{id}", "DELETE /v1/users/ann", "GET /v1/users/ann"):
            self.send(route)
        (self.host.folder / "erasures").write_text(self.command("erasures"))
        for line in ("show ann", "erase ann", "erase-again erasures"):
            self.command(line)
