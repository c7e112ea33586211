"""How the SDK page-locks the arena, and what it does when the driver of tests/fake-cuda refuses a call."""

import ctypes
import random
from pathlib import Path

import kvkeep
import pytest
from conftest import collect, layout, prefix
from test_gpu_direct import driver, stalled
from testbed import Kvkeepd, eventually, sizes

PIECE = 8 << 20
LAYERS = 5
ROW = 300_000
PART = LAYERS * ROW
BLOCKS = 12
BYTES = BLOCKS * PART
"""More than two pieces, whose borders fall within rows."""
CALLS = {"batch": b"cuMemcpyBatchAsync_v2", "strided": b"cuMemcpy2DAsync_v2"}
REGISTER = b"cuMemHostRegister_v2"


@pytest.fixture
def store():
    with Kvkeepd("--listen", "127.0.0.1:0", *sizes("256MiB", "256MiB")).start_or_close() as store:
        yield store


def calls(name):
    return driver().fake_cuda_calls(name)


def fail(name, code, nth=1):
    driver().fake_cuda_fail(name, ctypes.c_uint64(nth), code)


def pieces(store):
    """Returns the size of each registration in the arena, by its address. None: in those of ended servers."""
    name = str(store.memory) if store else ".slots (deleted)"
    found = {}
    for line in Path("/proc/self/maps").read_text().splitlines():
        at, end = (int(each, 16) for each in line.split()[0].split("-"))
        if name in line:
            found |= {n: driver().fake_cuda_registered_bytes(ctypes.c_size_t(n)) for n in range(at, end, PIECE)}
    return {at: size for at, size in found.items() if size}


class Engine:
    """Starts beside a server that has its blocks, and copies them with the call `way`."""

    def __init__(self, store, way="batch"):
        self.memory = ctypes.create_string_buffer(BYTES)
        driver().fake_cuda_adopt(self.memory, ctypes.c_size_t(BYTES))
        self.gpu = kvkeep.Gpu(staging_bytes=8 * PART, chunk_bytes=4 * PART)
        region = self.gpu.region(ctypes.addressof(self.memory), BYTES)
        self._stride = BLOCKS * ROW if way == "strided" else ROW
        self._starts = [n * (ROW if way == "strided" else PART) for n in reversed(range(BLOCKS))]
        self.slices = [region.slice(at, ROW, stride=self._stride, count=LAYERS) for at in self._starts]
        self.client = kvkeep.Client(store.endpoint, liveness_timeout=10)
        self.ns = self.client.namespace("driver", layout(PART), "w")
        self.keys = prefix(BLOCKS)
        self.parts = [random.Random(n).randbytes(PART) for n in range(BLOCKS)]
        eventually(lambda: self.ns.put_from(self.keys, self.parts).all_kept)

    def load(self):
        ctypes.memset(self.memory, 0, BYTES)
        assert self.ns.get_into(self.keys, self.slices).all_hit
        rows = (start + layer * self._stride for start in self._starts for layer in range(LAYERS))
        assert b"".join(self.memory[at : at + ROW] for at in rows) == b"".join(self.parts)

    def load_and_save(self):
        self.load()
        keys = prefix(BLOCKS)
        eventually(lambda: self.ns.put_from(keys, self.slices).all_kept)
        stored = [bytearray(PART) for _ in keys]
        assert self.ns.get_into(keys, stored).all_hit
        assert stored == self.parts


@pytest.mark.parametrize(("way", "avoided"), [("batch", ""), ("strided", ""), ("batch", "batch")])
def test_the_first_load_is_direct_although_blocks_span_pieces(store, way, avoided, monkeypatch, caplog):
    monkeypatch.setenv("KVKEEP_CUDA_AVOID", avoided)
    engine = Engine(store, way)
    assert engine.gpu.pin(engine.client)
    pinned = pieces(store)
    assert (max(pinned.values()), sum(pinned.values())) == (PIECE, engine.gpu.pinned_bytes)
    at_borders = [ctypes.string_at(at - 16, 32) for at in pinned if at - PIECE in pinned]
    assert any(around in part for around in at_borders for part in engine.parts)
    engine.load()
    assert engine.gpu.direct_bytes == BYTES
    engine.load_and_save()
    assert "refused" not in caplog.text


def test_the_driver_refuses_a_copy_that_spans_two_pieces(store):
    engine = Engine(store)
    assert engine.gpu.pin(engine.client)
    border = min(pieces(store)) + PIECE
    size = ctypes.c_size_t
    context = size()
    driver().cuDevicePrimaryCtxRetain(ctypes.byref(context), 0)
    driver().cuCtxPushCurrent_v2(context)
    codes = [driver().cuMemcpyAsync(engine.memory, size(border - n), size(2), None) for n in range(3)]
    driver().cuStreamSynchronize(None)
    driver().cuCtxPopCurrent_v2(ctypes.byref(context))
    assert codes == [0, 1, 0]


def test_what_the_time_limit_leaves_is_pinned_while_loads_continue(store):
    engine = Engine(store)
    assert not engine.gpu.pin(engine.client, timeout=0)
    engine.load_and_save()
    eventually(lambda: engine.load() or engine.gpu.direct_bytes)
    assert max(pieces(store).values()) == PIECE


def test_a_start_pins_everything_beside_an_engine_that_serves(store):
    serving = Engine(store)
    assert serving.gpu.pin(serving.client)
    starting = Engine(store)
    serving.load()
    assert starting.gpu.pin(starting.client, timeout=3600)
    starting.load()
    assert starting.gpu.direct_bytes == BYTES


def test_removed_files_are_unpinned_and_a_start_needs_no_server(store):
    engine = Engine(store)
    assert engine.gpu.pin(engine.client)
    store.lose_memory()
    eventually(lambda: engine.gpu.pinned_bytes == 0 and not pieces(store), 60)
    assert not engine.gpu.pin(engine.client, timeout=3600)


@pytest.mark.parametrize("is_integrated", [False, True])
def test_page_tables_do_not_take_the_last_memory_of_a_gpu(store, is_integrated, monkeypatch, caplog):
    engine = Engine(store)
    monkeypatch.setenv("FAKE_CUDA_MEM", str(256 << 20))
    monkeypatch.setenv("FAKE_CUDA_INTEGRATED", str(int(is_integrated)))
    assert engine.gpu.pin(engine.client) == bool(pieces(store)) == is_integrated
    assert ("too little free memory" in caplog.text) != is_integrated
    engine.load_and_save()


def test_a_file_with_a_refused_piece_is_unpinned_and_staged(store, caplog):
    engine = Engine(store)
    # The GPU of an earlier test could take the failure.
    eventually(lambda: not pieces(None), 60)
    fail(REGISTER, 2, nth=2)
    assert not engine.gpu.pin(engine.client)
    engine.load_and_save()
    assert (pieces(store), engine.gpu.direct_bytes) == ({}, 0)
    assert "CUDA_ERROR_OUT_OF_MEMORY" in caplog.text


@pytest.mark.parametrize("way", CALLS)
@pytest.mark.parametrize("code", [0, 1], ids=["wrong bytes", "refused"])
def test_a_call_that_fails_its_trial_is_replaced(store, way, code, caplog):
    fail(CALLS[way], code)
    engine = Engine(store, way)
    before = calls(CALLS[way])
    engine.load_and_save()
    assert (calls(CALLS[way]), engine.gpu.direct_copies) == (before, True)
    assert f"the trial of {way} copies has failed" in caplog.text


@pytest.mark.parametrize(("way", "code"), [("batch", 1), ("strided", 2)])
def test_a_refused_call_is_repeated_with_plain_copies(store, way, code, caplog):
    engine = Engine(store, way)
    fail(CALLS[way], code)
    engine.load_and_save()
    assert f"a refused {way} copy is repeated" in caplog.text


@pytest.mark.parametrize("way", CALLS)
def test_an_avoided_call_is_not_even_tried(store, way, monkeypatch):
    monkeypatch.setenv("KVKEEP_CUDA_AVOID", f"kernel, {way}")
    before = calls(CALLS[way])
    Engine(store, way).load_and_save()
    assert calls(CALLS[way]) == before


def test_a_gpu_does_not_open_without_events_or_with_a_misspelt_switch(monkeypatch):
    fail(b"cuStreamWaitEvent", 801)
    with pytest.raises(kvkeep.Error, match="cuStreamWaitEvent"):
        kvkeep.Gpu()
    monkeypatch.setenv("KVKEEP_CUDA_AVOID", "bach")
    with pytest.raises(kvkeep.Error, match="use batch, strided or kernel"):
        kvkeep.Gpu()


def test_a_load_has_half_of_all_chunks_in_flight(store):
    size = 64 << 10
    memory = ctypes.create_string_buffer(40 * size)
    driver().fake_cuda_adopt(memory, ctypes.c_size_t(len(memory)))
    gpu = kvkeep.Gpu(staging_bytes=64 * size, chunk_bytes=size, direct_copies=False)
    region = gpu.region(ctypes.addressof(memory), len(memory))
    ns = kvkeep.Client(store.endpoint, block_connections=64, liveness_timeout=10).namespace("wide", layout(size), "w")
    keys = prefix(40)
    eventually(lambda: ns.put_from(keys, [bytes(size)] * 40).all_kept)
    before = calls(b"cuMemcpyAsync")
    with stalled():
        ns.submit_get(keys, [region.slice(n * size, size) for n in range(40)], call=kvkeep.Call(deadline=60))
        eventually(lambda: calls(b"cuMemcpyAsync") == before + 32)
    assert collect(ns, 0, 1)[0].get_result.all_hit
