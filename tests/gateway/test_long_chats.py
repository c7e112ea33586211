"""Draws long conversations on a small context, and compares the gateway with what it guarantees for length, erasure and space.

Each seed draws ten conversations for each database. This runs 1,000, and `-rP` also shows every turn and counts the draws:

KVKEEP_SEED=100 KVKEEP_ROUNDS=50 ops/dev/run tests/gateway/test_long_chats.py
"""

import random

import pytest
from long_chats.author import PEOPLE, Author
from long_chats.chat import Chat
from long_chats.engine import SmallEngine
from long_chats.keeper import Keeper
from long_chats.ledger import ALIAS
from long_chats.service import Service
from programs import Gateway
from testbed import seeds

CONVERSATIONS = 10
INTERLEAVED = 3
ECONOMY = {"TOKIO_WORKER_THREADS": 1, "KVKEEP_LOG": "info,requests=off"}


def play(rng, engine, service, keeper):
    ledger = service.ledger
    chats = []
    while chats or service.drawn["conversations"] < CONVERSATIONS:
        draw = rng.random()
        if len(chats) < INTERLEAVED and (number := service.drawn["conversations"]) < CONVERSATIONS:
            chats.append(Chat(number, Author(random.Random(rng.random()), engine.writer, service), engine))
        elif draw < 0.006:
            keeper.erase(rng.choice(PEOPLE) + rng.choice(["", "", ALIAS]))
        elif draw < 0.015 and ledger.files:
            keeper.delete_file(rng.choice(ledger.files))
        elif draw < 0.035:
            continued = [chat.path[-1].thread for chat in chats]
            if abandoned := [thread for thread in ledger.threads if thread not in continued]:
                keeper.delete_thread(rng.choice(abandoned[-6:]))
        else:
            rng.choice(chats).step()
        chats = [chat for chat in chats if not chat.is_over()]
    keeper.audit()
    for person in rng.sample(PEOPLE, len(PEOPLE)):
        keeper.erase(person)
    keeper.delete_everything()
    keeper.check_reuse()


@pytest.mark.parametrize("seed", seeds(1))
def test_long_conversations_always_continue_share_their_space_and_are_erased_whole(new_database, tmp_path, seed):
    database = new_database()
    rng = random.Random(f"{seed} {database.kind}")
    with (
        SmallEngine() as engine,
        Gateway(engine.url, f"unix:{tmp_path}/nothing", *database.flags, environment=ECONOMY) as gateway,
    ):
        # There is no KVKeep, and retiring its cluster spares the gateway the repeated attempts to delete KV cache.
        database.query("DELETE FROM clusters")
        service = Service(gateway)
        play(rng, engine, service, Keeper(rng, service, database))
    print("drawn:", dict(service.drawn))
    if service.violations:
        repeat = f"KVKEEP_SEED={seed} KVKEEP_ROUNDS=1 repeats it."
        pytest.fail("\n".join([*map(str, service.violations.values()), repeat]), pytrace=False)
