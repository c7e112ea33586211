"""Kills gateway, llama-server and kvkeepd at random moments of a chat with a real model.

KVKEEP_ROUNDS=100 ops/dev/run tests/gateway/test_kills.py -s
"""

import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import openai
import pytest
from programs import Gateway, LlamaServer, Server, eventually, http
from testbed import seed_or, seeds

pytestmark = pytest.mark.llama

TURNS_OF_CHAT = 5
ANSWER_TOKENS = 12
SYSTEM = "You are a guide. " + " ".join(f"Room {n} is on floor {n // 3 + 1}." for n in range(1, 6))
CONNECTED = "the KV cache is in namespace"
TOPICS = ["the sea", "an old castle", "a red fox", "winter", "bread", "the moon", "a violin", "trains"]
# llama.cpp rounds differently in batches of different sizes, and a stored block may come from an attempt that was killed.
ENGINE_FLAGS = ("-c", "1024", "-np", "1", "-ub", "1", "-fa", "off")


@dataclass
class Acknowledged:
    conversation: str
    response: object


class Chatter:
    """Talks until something fails. It keeps nothing but the id of its conversation."""

    def __init__(self, client, rng):
        self.client = client
        self.rng = rng
        self.acknowledged = []
        self.conversation = None

    def turn(self):
        if (
            not self.conversation
            or sum(a.conversation == self.conversation for a in self.acknowledged) >= TURNS_OF_CHAT
        ):
            self.conversation = self.client.conversations.create(items=[{"role": "system", "content": SYSTEM}]).id
        text = f"Room {self.rng.randint(1, 99)} shows {self.rng.choice(TOPICS)}. Describe it."
        options = {
            "conversation": self.conversation,
            "input": text,
            "temperature": 0,
            "max_output_tokens": ANSWER_TOKENS,
        }
        if self.rng.random() < 0.5:
            response = self.client.responses.create(**options)
        else:
            events = self.client.responses.create(**options, stream=True)
            response = next(
                (e.response for e in events if e.type in ("response.completed", "response.incomplete")), None
            )
        if response:
            self.acknowledged.append(Acknowledged(self.conversation, response))

    def talk(self, until):
        try:
            while not until:
                self.turn()
        # A stream that breaks raises the error of the client's HTTP library.
        except Exception as error:
            if not until or isinstance(error, (openai.NotFoundError, openai.BadRequestError)):
                raise


def answer_at(engine, messages, cached):
    """Returns the text of an engine that has exactly `cached` tokens of the prompt in its own cache."""
    prompt = http(f"{engine.url}/apply-template", {"messages": messages})[1]["prompt"]
    tokens = http(f"{engine.url}/tokenize", {"content": prompt, "add_special": True})[1]["tokens"]
    http(f"{engine.url}/completion", {"prompt": [*tokens[:cached], tokens[cached] + 1], "n_predict": 1})
    request = {"messages": messages, "temperature": 0, "max_tokens": ANSWER_TOKENS}
    reply = http(f"{engine.url}/v1/chat/completions", request)[1]
    assert reply["timings"]["cache_n"] == cached
    return reply["choices"][0]["message"]["content"]


def test_every_acknowledged_turn_survives_and_equals_that_of_an_engine_that_was_never_killed():
    seed = seed_or(1)
    rounds = len(seeds(4))
    rng = random.Random(seed)
    kills = Counter()
    restored = 0
    with (
        Server() as server,
        LlamaServer(*ENGINE_FLAGS) as engine,
        Gateway(engine.url, server.endpoint, "--slot-dir", engine.slot_dir, "--durable") as gateway,
        ThreadPoolExecutor(1) as pool,
    ):
        chatter = Chatter(gateway.client(), random.Random(seed + 1))
        eventually(lambda: CONNECTED in gateway.log(), 120)
        chatter.turn()
        started = time.monotonic()
        chatter.turn()
        turn_seconds = time.monotonic() - started
        is_new_engine = False
        eventually(lambda: any(session["blocks"] for session in server.ctl("session", "list")["sessions"]))
        for number in range(rounds):
            killed = []
            before = len(chatter.acknowledged)
            talking = pool.submit(chatter.talk, killed)
            # The first turn after a start is slow, so few kills would otherwise come after an acknowledgement.
            if rng.random() < 0.6:
                eventually(lambda n=before, t=talking: len(chatter.acknowledged) > n or t.done(), 300)
            time.sleep(rng.uniform(0, turn_seconds) * rng.choice([0.02, 1, 2]))
            killed += rng.sample([server, engine, gateway], 3 if (rounds - number) % 2 else rng.randint(1, 2))
            for victim in killed:
                victim.process.kill()
            talking.result()
            if is_new_engine and len(chatter.acknowledged) > before:
                restored += chatter.acknowledged[before].response.usage.input_tokens_details.cached_tokens > 0
            for victim in killed:
                kills[type(victim).__name__] += 1
                server.lose_memory() if victim is server and rng.random() < 0.5 else victim.kill()
                victim.start(wait=False)
            for victim in killed:
                victim.wait()
            is_new_engine = engine in killed
        eventually(lambda: CONNECTED in gateway.log(), 120)
        chatter.turn()
        restored += is_new_engine and chatter.acknowledged[-1].response.usage.input_tokens_details.cached_tokens > 0
        assert restored, "no new engine has loaded a cache, so the texts would prove nothing"

        client = chatter.client
        with LlamaServer(*ENGINE_FLAGS, "--cache-ram", "0") as reference:
            for turn in chatter.acknowledged:
                items = list(client.conversations.items.list(turn.conversation, order="asc"))
                assert [item.role for item in items] == ["system"] + ["user", "assistant"] * (len(items) // 2)
                index = [item.id for item in items].index(turn.response.output[0].id)
                messages = [{"role": item.role, "content": item.content[0].text} for item in items[:index]]
                cached = turn.response.usage.input_tokens_details.cached_tokens
                assert (
                    items[index].content[0].text == turn.response.output_text == answer_at(reference, messages, cached)
                )
    turns = len(chatter.acknowledged)
    print(
        f"\nseed {seed}: {rounds} rounds, kills {dict(kills)}, {turns} equal turns, {restored} loaded into a new engine"
    )
