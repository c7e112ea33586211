"""What an engine does with its node, with blocks whose bytes follow from their keys."""

import random

import kvkeep
from hosts import TIMEOUT_S


def keys_of(name, blocks):
    return [f"{name}/{block}".encode() for block in range(blocks)]


class Engine:
    def __init__(self, endpoint, token, block_bytes, tokens_per_block, **options):
        group = kvkeep.Group(tokens_per_block, block_bytes)
        names = {"dtype": "bf16", "memory_layout": "test", "hash_algorithm": "sha256"}
        layout = kvkeep.KvLayout("model", [group], tokens_per_block=tokens_per_block, **names)
        self.block_bytes = block_bytes
        self.namespace = kvkeep.Client(endpoint, token=token, **options).namespace("chat", layout, "weights")
        if not self.namespace.ready(TIMEOUT_S):
            raise TimeoutError(f"no engine can connect to {endpoint}")

    def payload(self, key):
        return random.Random(key).randbytes(1024) * (self.block_bytes // 1024)

    def put(self, keys, first=0, **options):
        parent = keys[first - 1] if first else None
        blocks = list(map(self.payload, keys[first:]))
        return self.namespace.put_from(keys[first:], blocks, parent=parent, first_block=first, **options)

    def get(self, keys, **options):
        """Returns the number of blocks before the first miss. Wrong bytes are an error."""
        buffers = [bytearray(self.block_bytes) for _ in keys]
        hits = self.namespace.get_into(keys, buffers, **options).hits if keys else 0
        assert buffers[:hits] == list(map(self.payload, keys[:hits])), f"{keys[0]} or a later block has wrong bytes"
        return hits
