"""What a user does, through the real gateway."""

import contextlib
import functools
import sys
from pathlib import Path

from guarantees import TIMEOUT_S, eventually, expect, require

sys.path.append(str(Path(__file__).parents[1] / "gateway"))
from programs import Gateway, http
from scripted_engine import MODEL, ScriptedEngine


class Chat:
    def __init__(self, endpoint):
        self.endpoint = endpoint
        self.running = contextlib.ExitStack()

    @functools.cached_property
    def engine(self):
        return self.running.enter_context(ScriptedEngine())

    @functools.cached_property
    def gateway(self):
        return self.running.enter_context(Gateway(self.engine.url, self.endpoint))

    def close(self):
        self.running.close()

    def call(self, path, body=None, method=None):
        """Repeats a request after 503, as clients do."""

        def attempt():
            status, reply = http(f"{self.gateway.url}/{path}", body, method=method)
            expect(status != 503, "the gateway becomes available", reply)
            return status, reply

        return eventually(attempt, TIMEOUT_S)

    def create(self):
        status, reply = self.call("conversations", {})
        require(status == 200, "a conversation can begin", reply)
        return reply["id"]

    def say(self, name, text):
        """Returns the status, and the user's messages that the model has seen or the error."""
        status, reply = self.call("responses", {"model": MODEL, "conversation": name, "input": text})
        return status, tuple(said for role, said in self.engine.prompt() if role == "user") if status == 200 else reply

    def read(self, name):
        """Returns the status, and the user's messages or the error."""
        status, reply = self.call(f"conversations/{name}/items?order=asc&limit=100")
        if status != 200:
            return status, reply
        texts = tuple(item["content"][0]["text"] for item in reply["data"])
        require(texts[1::2] == tuple(f"re: {text[:20]}" for text in texts[::2]), "each turn has its answer", texts)
        return status, texts[::2]

    def delete(self, name):
        """Returns None, or the error."""
        status, reply = self.call(f"conversations/{name}", method="DELETE")
        return None if status == 200 else reply
