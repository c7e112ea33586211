"""Stores KV sessions as an engine's connector does, with its own modules."""

import hashlib
import logging

import kvkeep
from kvkeep.connectors.conversations import Conversations
from scripted_engine import MODEL

BLOCKS = 4
BLOCK_BYTES = 16 << 10
TOKENS = 16
LAYOUT = kvkeep.KvLayout(
    MODEL,
    [kvkeep.Group(TOKENS, BLOCK_BYTES)],
    dtype="bf16",
    memory_layout="test",
    hash_algorithm="test",
    tokens_per_block=TOKENS,
)


def connect(server, name, key=None):
    namespace = kvkeep.Client(server.endpoint, token=key, liveness_timeout=10).namespace(name, LAYOUT, "weights")
    namespace.ready(30)
    return namespace


def keys_of(session):
    return [hashlib.sha256(f"{session} {n}".encode()).digest() for n in range(BLOCKS)]


def save(namespace, hints):
    """Does what the connector does at the end of a request."""
    keys = keys_of(hints.session)
    namespace.put_from(keys, [bytes(BLOCK_BYTES)] * BLOCKS)
    queue = Conversations(lambda: namespace, print, logging.getLogger(), durability="durable", max_save_seconds=30)
    queue.append(hints, range(BLOCKS * TOKENS), b"".join(keys), len(keys[0]))
    queue.close()


def stored(namespace):
    return {session.id: session.ttl for session in namespace.sessions.list()}
