"""What an engine does, through the Python package."""

import random
import zlib

import kvkeep
from guarantees import TIMEOUT_S, require
from model import TOKENS_PER_BLOCK

SHARED = "chat"
MAX_BLOCK_BYTES = 9 << 20
OFFSETS = 1 << 20

# Blocks are windows into these bytes. Every second one has few values, like the exponents of bf16, so codecs gain.
_VALUES = bytearray(random.Random(0).randbytes(MAX_BLOCK_BYTES + 2 * OFFSETS))
_VALUES[1::2] = _VALUES[1::2].translate(bytes(0x3C + value % 4 for value in range(256)))


class Engine:
    def __init__(self, endpoint, block_bytes, deadline_s=TIMEOUT_S):
        self.client = kvkeep.Client(endpoint, deadline=deadline_s, liveness_timeout=10)
        self.layout = kvkeep.KvLayout(
            "model",
            [kvkeep.Group(TOKENS_PER_BLOCK, block_bytes)],
            dtype="bf16",
            memory_layout="test",
            hash_algorithm="sha256",
            tokens_per_block=TOKENS_PER_BLOCK,
        )
        self.block_bytes = block_bytes
        self.buffers = []
        self.namespaces = {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.disconnect()

    def connect(self, name):
        """Unlike `namespace`, this does not wait for the server."""
        self.namespaces[name] = self.client.namespace(name, self.layout, "weights")

    def namespace(self, name=SHARED):
        if name not in self.namespaces:
            self.connect(name)
            require(self.namespaces[name].ready(TIMEOUT_S), "an engine can connect", name)
        return self.namespaces[name]

    def disconnect(self):
        """Closes the namespaces, so that none is registered again behind the back of the operator."""
        while self.namespaces:
            self.namespaces.popitem()[1].close()

    def open(self, name, is_private):
        """Returns the namespace of the session."""
        shared = self.namespace()
        if is_private:
            return self.namespace(shared.sessions.open_private(name, durability="durable")[0])
        shared.sessions.open(name, durability="durable")
        return shared

    def payload(self, key):
        offset = zlib.crc32(key) % OFFSETS * 2
        return memoryview(_VALUES)[offset : offset + self.block_bytes]

    def put(self, namespace, keys, first=0):
        parent = keys[first - 1] if first else None
        blocks = [self.payload(key) for key in keys[first:]]
        return namespace.put_from(keys[first:], blocks, parent=parent, first_block=first, keep=True)

    def append(self, namespace, name, state):
        """Stores what `state` adds to its parent."""
        blocks = len(state.parent.keys)
        tokens = len(state.parent.tokens)
        if error := self.put(namespace, state.keys, blocks).error:
            raise error
        namespace.sessions.append(
            name, state.keys[blocks:], from_block=blocks, token_ids=state.tokens[tokens:], from_token=tokens
        )

    def read(self, namespace, keys):
        """Compares every byte that the server returns. Returns why a block is missing, or None."""
        self.buffers += [bytearray(self.block_bytes) for _ in range(len(keys) - len(self.buffers))]
        result = namespace.get_into(keys, self.buffers[: len(keys)])
        for key, status, buffer in zip(keys, result.statuses, self.buffers, strict=False):
            require(status != kvkeep.HIT or buffer == self.payload(key), "a block has its bytes", key)
        return None if result.all_hit else f"block {result.hits} is a miss ({result.reason})"
