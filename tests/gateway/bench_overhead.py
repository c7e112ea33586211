"""The time that the gateway adds in front of an engine with a connector, for which it does not tokenize.

  PROFILE=release ops/dev/run --script tests/gateway/bench_overhead.py

The engine answers at once. Each round sends every kind of request, in random order, and the same messages directly to the engine.
"""

import json
import random
import statistics
import time
from collections import defaultdict
from http.client import HTTPConnection

from programs import Gateway, Server
from scripted_engine import MODEL, ScriptedEngine

ROUNDS = 300
LONG_TURNS = 1000
TEXT = "The key is in the blue box. " * 20


def timed(connection, route, body):
    """Returns the milliseconds until the first text, and until the end."""
    data, first, started = json.dumps({"model": MODEL, "stream": True} | body).encode(), None, time.perf_counter()
    connection.request("POST", f"/v1/{route}", data, {"Content-Type": "application/json"})
    reply = connection.getresponse()
    assert reply.status == 200, reply.read()
    for line in reply:
        if first is None and b"re: " in line:
            first = time.perf_counter()
    return (first - started) * 1e3, (time.perf_counter() - started) * 1e3


def main():
    with ScriptedEngine() as engine, Server() as server, Gateway(engine.url, server.endpoint) as gateway:
        direct, through = HTTPConnection(*engine.server_address), HTTPConnection(gateway.host, 8100)
        client, added = gateway.client(), defaultdict(list)
        long = client.conversations.create().id
        for _ in range(LONG_TURNS):
            timed(through, "responses", {"conversation": long, "input": TEXT})
            engine.reset()
        chat = {"messages": [{"role": "user", "content": TEXT}], "prompt_cache_key": "key"}
        for number in range(ROUNDS):
            cases = [
                ("Chat Completions", "chat/completions", chat),
                ("a response with store=false", "responses", {"input": TEXT, "store": False}),
                ("a stored response", "responses", {"input": TEXT}),
                (
                    "the first turn of a conversation",
                    "responses",
                    {"input": TEXT, "conversation": client.conversations.create().id},
                ),
            ]
            if number % 10 == 0:
                cases.append(
                    (f"a conversation of {LONG_TURNS} turns", "responses", {"input": TEXT, "conversation": long})
                )
            for name, route, body in random.Random(number).sample(cases, len(cases)):
                engine.reset()
                ours = timed(through, route, body)
                theirs = timed(direct, "chat/completions", {"messages": engine.requests[-1]["messages"]})
                added[name].append([a - b for a, b in zip(ours, theirs, strict=True)])
    for name, times in sorted(added.items()):
        first, end = map(statistics.median, zip(*times, strict=True))
        print(f"{name:<36} adds {first:6.2f} ms to the first token, and {end:6.2f} ms to the end")


if __name__ == "__main__":
    main()
