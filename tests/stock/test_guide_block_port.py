"""The functions that the guide prints for the block port work, and the server follows the order and limits in wire.proto."""

import random
import struct
import zlib
from types import SimpleNamespace

import grpc
import pytest
from testbed import Kvkeepd, sizes

from stock.guide import EXAMPLE, printed
from stock.messages import message_class, method

BLOCK_BYTES = 2 << 20
CHECKED_BYTES = 64 << 10
MAX_SUM_BYTES = 4096


@pytest.fixture(scope="module")
def guide():
    """The generated module would collide with the SDK, so its one class comes from elsewhere."""
    names = {"Envelope": message_class("Envelope")}
    code = printed("getting-started/connectors.md", "def replies")
    exec(code.replace("from kvkeep.v1.wire_pb2 import Envelope", ""), names)  # noqa: S102
    return SimpleNamespace(**names)


@pytest.fixture(scope="module")
def server():
    with Kvkeepd("--listen", "127.0.0.1:0", *sizes("128MiB", None)) as running:
        yield running.start()


def call(server, name, request):
    found = method(name)
    with grpc.insecure_channel(server.address, [("grpc.enable_http_proxy", 0)]) as channel:
        return channel.unary_unary(found.path, found.encode, found.reply.FromString)(request)


@pytest.fixture
def connection(guide, server):
    stream, limits = guide.connect("127.0.0.1", call(server, "Blocks.Hello", {"major": 1}).block_port)
    with stream:
        yield stream, limits


def checksums(data):
    return [zlib.crc32(data[start : start + CHECKED_BYTES]) for start in range(0, len(data), CHECKED_BYTES)]


def test_blocks_that_are_put_in_three_calls_come_back_in_order(guide, server, connection):
    stream, limits = connection
    handle = call(server, "Blocks.RegisterNamespace", EXAMPLE["namespace"]).handle
    blocks = {key: random.Random(key).randbytes(BLOCK_BYTES) for key in (b"first", b"second")}

    described = [{"key": key, "parts": [{"length": BLOCK_BYTES}]} for key in blocks]
    guide.send(stream, call=3, end=True, reserve={"handle": handle, "blocks": described})
    [(reserved, _)] = guide.replies(stream)
    slots = [answer.slot.reservation_id for answer in reserved.reserve_reply.answers]
    parts = dict(zip(slots, blocks.values(), strict=True))
    chunks = [(slot, offset) for slot in slots for offset in range(0, BLOCK_BYTES, limits.max_chunk_bytes)]
    for slot, offset in chunks:
        chunk = parts[slot][offset : offset + limits.max_chunk_bytes]
        is_last = (slot, offset) == chunks[-1]
        guide.send(stream, chunk, call=4, end=is_last, write={"reservation_id": slot, "offset": offset})
    [(written, _)] = guide.replies(stream)
    assert [result.bytes for result in written.write_reply.results] == [BLOCK_BYTES, BLOCK_BYTES]
    sums = [{"reservation_id": slot, "crc32": checksums(data)} for slot, data in parts.items()]
    guide.send(stream, call=5, end=True, commit={"parts": sums})
    [(committed, _)] = guide.replies(stream)
    assert [result.HasField("error") for result in committed.commit_reply.results] == [False, False]

    replies = list(guide.get(stream, handle, [*blocks, b"unknown"]))
    assert b"".join(chunk for _, chunk in replies) == b"".join(blocks.values())
    assert [reply.item for reply, _ in replies] == [0, 0, 1, 1, 2]
    assert [reply.last for reply, _ in replies[:4]] == [False, True, False, True]


def test_a_failed_call_leaves_the_connection_usable(guide, connection):
    stream, _ = connection
    with pytest.raises(RuntimeError, match="unknown_namespace"):
        list(guide.get(stream, {"namespace_id": 999, "weights_version": 1}, [b"key"]))
    guide.send(stream, call=3, end=True, heartbeat={})
    assert [envelope.call for envelope, _ in guide.replies(stream)] == [3]


def test_a_payload_over_the_limit_closes_the_connection_with_its_reason(guide, connection):
    stream, limits = connection
    stream.write(struct.pack("<II", 0, limits.max_chunk_bytes + MAX_SUM_BYTES + 1))
    stream.flush()
    with pytest.raises(RuntimeError, match="too_large"):
        list(guide.replies(stream))
    assert stream.read(1) == b""
