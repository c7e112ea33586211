"""Kills gateways, llama-server, kvkeepd and PostgreSQL while two gateways write one conversation.

KVKEEP_ROUNDS=100 ops/dev/run tests/gateway/test_database_kills.py -s -n0
"""

import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import openai
import pytest
from databases import PostgresDatabase
from llama_stack import Stack
from programs import eventually
from testbed import seed_or, seeds
from tiny_models import write_model

pytestmark = pytest.mark.llama


def talk(client, conversation, name, acknowledged, stop):
    for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
        question = f"{name} {number}"
        began = time.monotonic()
        options = {"conversation": conversation, "input": question, "truncation": "auto", "max_output_tokens": 3}
        try:
            reply = client.responses.create(**options, temperature=0, stream=number % 2 == 1)
            ends = ("response.completed", "response.incomplete")
            response = next(event.response for event in reply if event.type in ends) if number % 2 else reply
            acknowledged.append((question, response, began, time.monotonic()))
        except (openai.NotFoundError, openai.BadRequestError):
            raise
        # A stream that breaks raises the error of the client's HTTP library.
        except Exception:  # noqa: BLE001
            stop.wait(0.2)


def test_every_acknowledged_turn_is_stored_once_and_in_order(database, tmp_path):
    rng = random.Random(str(seed_or(1)))
    rounds = len(seeds(5))
    acknowledged = []
    stop = threading.Event()
    slots = ("--parallel", "2", "--ctx-size", "1024")
    with Stack(write_model(tmp_path / "m.gguf", "plain"), slots, database.flags) as stack, ThreadPoolExecutor() as pool:
        gateways = [stack.gateway, stack.add_gateway(*database.flags)]
        victims = [*gateways, stack.engine, stack.server]
        victims += [database.server] if isinstance(database, PostgresDatabase) else []
        conversation = stack.gateway.client().conversations.create().id
        talks = [
            pool.submit(talk, each.client(), conversation, n, acknowledged, stop) for n, each in enumerate(gateways)
        ]
        try:
            for victim in itertools.islice(itertools.cycle(victims), rounds):
                time.sleep(rng.uniform(0, 0.1))
                victim.restart()
                wanted = len(acknowledged) + 2
                eventually(lambda wanted=wanted: len(acknowledged) >= wanted or any(t.done() for t in talks), 300)
        finally:
            stop.set()
        for each in talks:
            each.result()
        items = list(stack.gateway.client().conversations.items.list(conversation, order="asc", limit=100))
    assert [item.role for item in items] == ["user", "assistant"] * (len(items) // 2)
    places = {item.content[0].text: 2 * index for index, item in enumerate(items[::2])}
    assert 2 * len(places) == len(items)
    latest_start = 0
    for question, response, began, ended in sorted(acknowledged, key=lambda turn: places[turn[0]]):
        answer = items[places[question] + 1]
        latest_start = max(latest_start, began)
        assert (answer.id, answer.content[0].text) == (response.output[0].id, response.output_text)
        assert latest_start < ended, "a turn that began after this one had ended is stored before it"
    print(f"\n{rounds} kills, {len(acknowledged)} acknowledged turns, {len(places)} stored")
