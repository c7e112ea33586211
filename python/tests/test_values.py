"""A put refuses parts with NaN or infinity, whichever way their bytes take."""

import os
import struct

import kvkeep
import pytest
from conftest import layout, prefix
from test_gpu_direct import BLOCKS, BYTES, PART, ROW, Engine

NAN = struct.pack("<H", 0xFFC0)
LARGEST = struct.pack("<H", 0x7F7F)
"""In bfloat16."""


def finite(size):
    return bytearray(os.urandom(size).translate(bytes(byte & 0xBF for byte in range(256))))


@pytest.mark.parametrize("durability", ["cached", "durable"])
@pytest.mark.parametrize("size", [1000, (1 << 20) + 1000])
@pytest.mark.parametrize("path", ["region", "unshared", "tcp"])
def test_only_the_parts_with_nan_among_their_values_are_refused(server, path, size, durability):
    marks = [(0, NAN), (size - 2, NAN), (size // 2, LARGEST), (2, NAN), (size // 2, NAN), (size - 4, NAN), (0, b"")]
    memory = kvkeep.Region(len(marks) * size) if path == "region" else bytearray(len(marks) * size)
    parts = [memoryview(memory)[n * size : (n + 1) * size] for n in range(len(marks))]
    for part, (at, mark) in zip(parts, marks, strict=True):
        part[:] = finite(size)
        part[at : at + len(mark)] = mark
    keys = prefix(len(parts))
    options = {"values": kvkeep.ValueLayout([(2, size - 4, "bfloat16")]), "durability": durability}
    client = server.client(transport="port" if path == "tcp" else "fastest", liveness_timeout=30)
    with client.namespace(f"values {size}", layout(size), "w") as ns:
        assert ns.ready(30)
        stored = ns.put_from(keys, parts, **options)
        assert (stored.not_finite, stored.outcomes.count(kvkeep.STORED)) == ([3, 4, 5], 4)
        assert (stored.error.context["not_finite"], stored.error.retryable) == ("bfloat16", False)
        assert ns.lookup(keys).prefix_blocks == 3
        for part in parts[3:6]:
            part[:] = finite(size)
        assert ns.put_from(keys, parts, **options).all_kept
        found = [bytearray(size) for _ in keys]
        assert ns.get_into(keys, found).all_hit and found == list(map(bytes, parts))


@pytest.mark.parametrize("direct", [True, False])
def test_a_part_with_nan_is_refused_from_a_gpu(own, direct):
    engine = Engine(own.endpoint, direct_copies=direct)
    if direct:
        engine.pinned()
    engine.memory.raw = finite(BYTES)
    engine.memory[BYTES - ROW - 2 : BYTES - ROW] = NAN
    keys = prefix(BLOCKS)
    stored = engine.ns.put_from(keys, engine.slices, values=kvkeep.ValueLayout([(0, PART, "bfloat16")]))
    assert (stored.not_finite, engine.ns.lookup(keys).prefix_blocks) == ([2], 2)
    assert bool(engine.gpu.direct_bytes) == direct


@pytest.mark.parametrize(
    ("dtype", "refused"),
    [
        ("float8_e4m3fn", [0x7F, 0xFF]),
        ("float8_e5m2", [*range(0x7C, 0x80), *range(0xFC, 0x100)]),
        ("float8_e4m3fnuz", [0x80]),
        ("float8_e5m2fnuz", [0x80]),
    ],
)
def test_each_type_of_eight_bits_has_its_own_nan(server, dtype, refused):
    with server.namespace(layout(11)) as ns:
        parts = [(bytes(byte % 11) + bytes([byte])).ljust(11, b"\1") for byte in range(256)]
        assert ns.put_from(prefix(256), parts, values=kvkeep.ValueLayout([(0, 11, dtype)])).not_finite == refused


def test_each_part_can_have_its_own_layout(server):
    half, brain = (kvkeep.ValueLayout([(0, 2, dtype)]) for dtype in ("float16", "bfloat16"))
    with server.namespace(layout(2)) as ns:
        assert ns.put_from(prefix(4), [LARGEST] * 4, values=[brain, half, None, half]).not_finite == [1, 3]
        with pytest.raises(kvkeep.Error, match="one entry per part"):
            ns.put_from(prefix(2), [LARGEST] * 2, values=[half])
        with pytest.raises(kvkeep.Error, match="ends after its part"):
            ns.put_from(prefix(1), [LARGEST], values=kvkeep.ValueLayout([(0, 4, "float32")]))


@pytest.mark.parametrize(
    ("runs", "message"),
    [
        ([(0, 4, "int8")], "unknown type"),
        ([(0, 3, "float16")], "whole values"),
        ([(2**32 - 2, 4, "float16")], "below 4GiB"),
        ([(0, 4, "float16"), (2, 4, "float16")], "without overlap"),
        ([(4 * n, 2, "float16") for n in range(4097)], "too many runs"),
    ],
)
def test_a_wrong_layout_is_an_error(runs, message):
    with pytest.raises(kvkeep.Error, match=message):
        kvkeep.ValueLayout(runs)
