"""An example and test for engines that use KVKeep only through gRPC.

    client.py HOST:PORT
"""

import os
import sys

import grpc

from kvkeep_stubs import blocks_pb2 as kv
from kvkeep_stubs import blocks_pb2_grpc, types_pb2

BLOCK_BYTES = 1_572_864  # 16 tokens of a 7B model in bf16
CHUNK_BYTES = 1 << 20


def connect(endpoint: str) -> blocks_pb2_grpc.BlocksStub:
    """Connects as a new instance. Without the second option, the channels of a process share one connection, and a connection
    belongs to one instance."""
    channel = grpc.insecure_channel(
        endpoint, [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)])
    store = blocks_pb2_grpc.BlocksStub(channel)
    store.Hello(kv.HelloRequest(major=1, instance_id=os.urandom(16)))
    return store


def example(endpoint: str, keys: list[bytes], blocks: list[bytes]) -> tuple[int, list[bytes]]:
    """Stores a prefix of blocks and reads it again."""
    store = connect(endpoint)
    group = types_pb2.Group(all={}, tokens_per_part=16, ranks=1, size={"exact": BLOCK_BYTES})
    model = types_pb2.KvLayout(model="my-7b", dtype="bf16", memory_layout="NHD", hash_algorithm="sha256",
                               tokens_per_block=16, topology={"canonical": True, "tp": 1, "pp": 1, "cp": 1}, groups=[group])
    ns = store.RegisterNamespace(kv.RegisterNamespaceRequest(name="chat", layout=model, weights_id="weights-1"))

    # Put: reserve slots, write the missing parts, commit.
    wanted = [kv.PutBlock(key=k, parts=[kv.PutPart(length=len(b))]) for k, b in zip(keys, blocks)]
    reply = store.Reserve(kv.ReserveRequest(handle=ns.handle, blocks=wanted, durability=types_pb2.DURABILITY_DURABLE))
    slots = [(a.slot.reservation_id, b) for a, b in zip(reply.answers, blocks) if a.HasField("slot")]
    store.Write(kv.WriteRequest(reservation_id=r, offset=o, data=b[o:o + CHUNK_BYTES])
                for r, b in slots for o in range(0, len(b), CHUNK_BYTES))
    done = store.Commit(kv.CommitRequest(parts=[kv.CommitPart(reservation_id=r) for r, _ in slots]))
    assert not any(r.HasField("error") for r in done.results), done

    # Lookup and get: find the longest cached prefix, and read its bytes.
    query = kv.LookupQuery(request_id=b"request-1", handle=ns.handle, keys=keys, lease={"ttl_ms": 10_000})
    found = store.Lookup(kv.LookupRequest(queries=[query])).results[0]
    items = [kv.GetItem(key=k) for k in keys[:found.prefix_blocks]]
    got = [bytearray() for _ in items]
    for r in store.Get(kv.GetRequest(handle=ns.handle, items=items, lease_id=found.lease.lease_id)):
        got[r.item] += r.data
    store.Release(kv.ReleaseRequest(lease_ids=[found.lease.lease_id]))
    return found.prefix_tokens, [bytes(block) for block in got]


def main() -> None:
    endpoint = sys.argv[1]
    keys = [os.urandom(32) for _ in range(6)]
    blocks = [os.urandom(BLOCK_BYTES) for _ in keys]
    tokens, got = example(endpoint, keys, blocks)
    assert tokens == 16 * len(keys), f"{tokens} tokens of {16 * len(keys)} were found"
    assert got == blocks, "a get returned other bytes than the put"
    # A second engine finds all blocks and sends none.
    tokens, got = example(endpoint, keys, blocks)
    assert tokens == 16 * len(keys) and got == blocks
    # Several engines in one process have one connection each.
    engines = [connect(endpoint) for _ in range(3)]
    assert all(engine.Stats(kv.StatsRequest()) for engine in engines)
    # A new prefix is a miss and no error.
    tokens, got = example(endpoint, [os.urandom(32)], [bytes(BLOCK_BYTES)])
    assert tokens == 16 and got == [bytes(BLOCK_BYTES)]

    # The trailer `kvkeep-error-bin` of a failed call has an ErrorDetail.
    store = blocks_pb2_grpc.BlocksStub(grpc.insecure_channel(endpoint, [("grpc.use_local_subchannel_pool", 1)]))
    try:
        store.Touch(kv.TouchRequest())
        raise AssertionError("a call without a handle did not fail")
    except grpc.RpcError as e:
        trailer = dict(e.trailing_metadata())["kvkeep-error-bin"]
        assert types_pb2.ErrorDetail.FromString(trailer).kind == "invalid_argument", e
    print(f"stock grpcio {grpc.__version__}: {3 * len(keys) + 1} blocks of {BLOCK_BYTES} bytes put, found and read again")


if __name__ == "__main__":
    main()
