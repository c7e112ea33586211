"""Conversations whose KV cache exceeds the NVMe tier, without an archive. The tests play the connector."""

import hashlib
import random

import kvkeep
import pytest
from programs import Gateway, Server
from scripted_engine import MODEL

TIER_BYTES = 64 << 20
BLOCK_BYTES = 1 << 20
TOKENS = 16
TURNS = 2
TURN_BLOCKS = 4
FITTING = TIER_BYTES // (BLOCK_BYTES * TURNS * TURN_BLOCKS)
NOISE = random.Random(1).randbytes(BLOCK_BYTES - 32)
LAYOUT = kvkeep.KvLayout(
    MODEL,
    [kvkeep.Group(TOKENS, BLOCK_BYTES)],
    dtype="bf16",
    memory_layout="test",
    hash_algorithm="test",
    tokens_per_block=TOKENS,
)


@pytest.fixture
def server():
    # The eviction policy learns from the pauses between turns, which must not depend on the machine.
    with Server("--policy-clock", "request", dram="64MiB", nvme="64MiB") as server:
        yield server


@pytest.fixture
def gateway(engine, server):
    with Gateway(engine.url, server.endpoint) as gateway:
        yield gateway


def connect(server):
    namespace = kvkeep.Client(server.endpoint, deadline=60, liveness_timeout=60).namespace("chat", LAYOUT, "weights")
    namespace.ready(30)
    return namespace


def keys_of(session, turns=TURNS):
    return [hashlib.sha256(f"{session} {n}".encode()).digest() for n in range(turns * TURN_BLOCKS)]


def chat(client, engine, namespace, durability, number):
    """Returns the id of a new conversation, and the kinds of the errors with which its KV cache was refused."""
    conversation = client.conversations.create().id
    refusals = set()
    for turn in range(1, TURNS + 1):
        client.responses.create(model=MODEL, conversation=conversation, input="word " * 200)
        keys = keys_of(conversation, turn)
        session = engine.requests[-1]["kv_transfer_params"]["kvkeep"]["session"]
        namespace.lookup(keys, call=kvkeep.Call(policy_clock=number * TURNS + turn))
        namespace.put_from(keys, [key + NOISE for key in keys], keep=True)
        try:
            namespace.sessions.save(session, list(range(len(keys) * TOKENS)), keys, durability=durability, replace=True)
        except kvkeep.Error as e:
            refusals.add(e.kind)
    return conversation, refusals


def assert_whole(client, namespace, conversations):
    for conversation in conversations:
        assert len(client.conversations.items.list(conversation).data) == 2 * TURNS
        assert list(namespace.sessions.tokens(conversation).ids) == list(range(TURNS * TURN_BLOCKS * TOKENS))


def assert_hit(namespace, conversations, turns=TURNS):
    for keys in (keys_of(conversation, turns) for conversation in conversations):
        buffers = [bytearray(BLOCK_BYTES) for _ in keys]
        assert namespace.get_into(keys, buffers).hits == len(keys)
        assert all(buffer == key + NOISE for key, buffer in zip(keys, buffers, strict=True))


def test_ten_times_the_tier_in_persistent_conversations_refuses_no_turn_and_recent_ones_hit(client, engine, server):
    with connect(server) as namespace:
        chats = dict(chat(client, engine, namespace, "persistent", n) for n in range(10 * FITTING))
        assert not any(chats.values())
        assert_whole(client, namespace, chats)
    assert server.run_ctl("fsck").returncode == 0
    server.lose_memory()
    with connect(server.start()) as namespace:
        assert_hit(namespace, list(chats)[-1:])
        # A first turn was used twice, so it outlasts the second.
        assert_hit(namespace, list(chats)[-FITTING * 3 // 4 :], turns=1)


def test_durable_kv_cache_leaves_space_for_messages_and_token_ids_and_status_names_the_remedy(client, engine, server):
    with connect(server) as namespace:
        chats = dict(chat(client, engine, namespace, "durable", n) for n in range(2 * FITTING))
        assert set().union(*chats.values()) == {"full"}
        assert_whole(client, namespace, chats)
        assert_hit(namespace, list(chats)[: FITTING - 2])
    status = server.run_ctl("status").stdout
    assert "--persistent" in status and "drop-blocks" in status
