"""Sends a request, and reduces the replies of all routes to what is compared."""

import contextlib
import json
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

ENGINE_KEY = "engine-key"
NO_REPLY = 599


def begin(program, path, body=None, key=ENGINE_KEY):
    connection = HTTPConnection(urlsplit(program.url).netloc, timeout=120)
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {key}"}
    connection.request(*(("GET", path, None) if body is None else ("POST", path, json.dumps(body))), headers)
    return contextlib.closing(connection)


def call(program, path, body=None, key=ENGINE_KEY):
    """Returns the status, and the events of a stream or the objects of a plain reply."""
    try:
        with begin(program, path, body, key) as connection:
            reply = connection.getresponse()
            text = reply.read().decode()
    except (OSError, HTTPException) as error:
        return NO_REPLY, [{"error": repr(error)}]
    if text.startswith("proxy error"):  # The process of a router's model has ended.
        return NO_REPLY, [{"error": text}]
    return reply.status, events_of(text)


def events_of(text):
    if text.startswith(("{", "[")):
        return json.loads(text if text[0] == "[" else f"[{text}]")
    return [json.loads(line[6:]) for line in text.split("\n") if line.startswith("data: {")]


@dataclass
class Choice:
    text: str = ""
    tokens: list[int] = field(default_factory=list)
    logprobs: list[dict[int, float]] = field(default_factory=list)
    """Those of the likeliest tokens at each position. With drafts, the engine omits some, so only the first counts."""


class Reply:
    def __init__(self, status, events):
        self.status = status
        self.error = None
        self.id = None
        self.choices = {}
        self.embedding = []
        self.prompt_tokens = self.computed = self.generated = 0
        self.claims = {}
        """The numbers of cached tokens, by the field that reports them."""
        for event in events:
            self.add(event.get("response", event))

    @property
    def text(self):
        return self.choices.get(0, Choice()).text

    @property
    def cached(self):
        return max(0, self.prompt_tokens - self.computed)

    def add(self, event):
        if event.get("error"):
            self.status = 500 if self.status == 200 else self.status
            self.error = event["error"]
        for part in event.get("choices", []):
            choice = self.choices.setdefault(part["index"], Choice())
            choice.text += part.get("text") or part.get("message", part.get("delta", {})).get("content") or ""
            for token in (part.get("logprobs") or {}).get("content", []):
                choice.tokens.append(token["id"])
                choice.logprobs.append({each["id"]: each["logprob"] for each in token["top_logprobs"]})
        if "output" in event:
            parts = [part["text"] for item in event["output"] if item["type"] == "message" for part in item["content"]]
            self.id = event["id"]
            self.choices[0] = Choice("".join(parts))
        self.embedding += [value for each in event.get("data", []) for value in each.get("embedding", [])]
        if timings := event.get("timings"):
            self.computed = timings["prompt_n"]
            self.generated = timings["predicted_n"]
            if timings.get("draft_n"):
                for choice in self.choices.values():
                    choice.tokens = []
                    choice.logprobs = choice.logprobs[:1]
            self.claims["cache_n"] = timings["cache_n"]
            self.prompt_tokens = timings["cache_n"] + self.computed
        for name in ("prompt_tokens", "input_tokens"):
            if details := (event.get("usage") or {}).get(f"{name}_details"):
                self.claims["cached_tokens"] = details["cached_tokens"]
                self.prompt_tokens = event["usage"][name]
