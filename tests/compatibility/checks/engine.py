"""A client for the checks: `engine.py JOB ENDPOINT`. It keeps its leases until it is killed."""

import signal
import sys

import kvkeep

BLOCK_BYTES = 4096
TOKENS = 16


def prefix(name: str) -> tuple[list[bytes], list[bytes]]:
    keys = [f"{name}-{at}".encode() for at in range(3)]
    return keys, [(key * BLOCK_BYTES)[:BLOCK_BYTES] for key in keys]


def transfers(ns: kvkeep.Namespace) -> None:
    """Puts and gets blocks in each way that the block protocol has, except in the server's own memory."""
    for durability in ("cached", "durable"):
        keys, blocks = prefix(durability)
        assert ns.put_from(keys, blocks, durability=durability).all_kept
        found = ns.lookup([*keys, b"absent"], lease=60)
        buffers = [bytearray(BLOCK_BYTES) for _ in keys]
        assert ns.get_into(keys, buffers, lease=found.lease_id).all_hit
        assert buffers == blocks
    assert not ns.get_into([b"absent"], [bytearray(BLOCK_BYTES)]).all_hit
    region = kvkeep.Region(6 * BLOCK_BYTES)
    slices = [region.slice(at * BLOCK_BYTES, BLOCK_BYTES) for at in range(6)]
    keys, blocks = prefix("region")
    memoryview(region)[: 3 * BLOCK_BYTES] = b"".join(blocks)
    assert ns.put_from(keys, slices[:3]).all_kept
    assert ns.get_into(keys, slices[3:]).all_hit
    assert memoryview(region)[3 * BLOCK_BYTES :] == b"".join(blocks)
    held.append(region)


def sessions(ns: kvkeep.Namespace) -> None:
    """Stores a durable session, and leaves a request with a hit, a miss and a lease."""
    keys, blocks = prefix("chat")
    assert ns.put_from(keys, blocks).all_kept
    ns.sessions.open("chat", durability="durable", attributes={"user": "ann"}, ttl=3600)
    ns.sessions.append("chat", keys, from_block=0, token_ids=range(3 * TOKENS))
    call = kvkeep.Call("request-1")
    held.append(ns.lookup([*keys, b"absent"], lease=60, call=call))
    ns.get_into([*keys, b"absent"], [bytearray(BLOCK_BYTES) for _ in range(4)], call=call)


held: list[object] = []
groups = [kvkeep.Group(TOKENS, BLOCK_BYTES)]
layout = kvkeep.KvLayout("m", groups, dtype="bf16", memory_layout="l", hash_algorithm="h", tokens_per_block=TOKENS)
client = kvkeep.Client(sys.argv[2], deadline=60, liveness_timeout=60, connect_timeout=60)
namespace = client.namespace("model", layout, "weights")
assert namespace.ready(60)
{"transfers": transfers, "sessions": sessions}[sys.argv[1]](namespace)
print("done", flush=True)
signal.pause()
