"""Scattered blocks whose layers are separate allocations, as in vLLM's extensible KV cache."""

import ctypes
import mmap
import os
import subprocess
from random import Random

import kvkeep
import pytest
from conftest import layout, prefix
from test_gpu_direct import driver
from testbed import Kvkeepd, eventually, program, seed_or, sizes

POOL = 32
SAVED = [9, 2, 30, 17, 5, 24]
LOADED = [11, 28, 0, 20, 7, 14]
SMALL_PIECES = "pieces below 32 KiB"


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setenv("FAKE_CUDA_DELAY_US", "20")
    with Kvkeepd("--listen", "off", *sizes("64MiB", "256MiB")).start_or_close() as store:
        yield store


def counted(call):
    """Returns the result of a call, its copies, and its launches of the kernel."""
    names = (b"cuMemcpyAsync", b"cuMemcpy2DAsync_v2", b"batched copy", b"cuLaunchKernel")
    before = {name: driver().fake_cuda_calls(name) for name in names}
    result = call()
    *copies, launches = (driver().fake_cuda_calls(name) - before[name] for name in names)
    return result, sum(copies), launches


class Engine:
    def __init__(self, store, pages=(1024,) * 80, is_shuffled=False, **options):
        distance = (POOL + 1) * max(pages)
        starts = [n * distance for n in range(len(pages))]
        if is_shuffled:
            Random(seed_or(0)).shuffle(starts)
        self.layers = list(zip(starts, pages, strict=True))
        self.memory = mmap.mmap(-1, len(pages) * distance)
        base = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
        for start, page in self.layers:
            driver().fake_cuda_adopt(ctypes.c_size_t(base + start), ctypes.c_size_t(POOL * page))
        self.gpu = kvkeep.Gpu(staging_bytes=8 << 20, chunk_bytes=2 << 20, **options)
        self.regions = [self.gpu.region(base + start, POOL * page) for start, page in self.layers]
        areas = [(region.slice(0, page), page) for region, page in zip(self.regions, pages, strict=True)]
        self.geometry = kvkeep.Geometry(areas, POOL)
        self.ns = kvkeep.Client(store.endpoint, liveness_timeout=10).namespace("gather", layout(sum(pages)), "w")
        assert self.ns.ready(30)
        eventually(lambda: self.ns.put_from(prefix(1), [bytes(sum(pages))]).all_kept)

    def round_trip(self):
        """Saves blocks and loads them elsewhere. Returns the tiers, and the most copies and launches of either call."""
        expected = bytearray(os.urandom(len(self.memory)))
        self.memory[:] = expected
        parts = [bytearray() for _ in SAVED]
        for part, saved, loaded in zip(parts, SAVED, LOADED, strict=True):
            for start, page in self.layers:
                part.extend(expected[start + saved * page : start + (saved + 1) * page])
                expected[start + loaded * page : start + (loaded + 1) * page] = part[-page:]
        keys = prefix(len(SAVED))
        call = kvkeep.Call(deadline=60)
        put, *of_save = counted(lambda: self.ns.put_from(keys, list(map(self.geometry.slice, SAVED)), call=call))
        stored = [bytearray(len(part)) for part in parts]
        assert put.all_kept and self.ns.get_into(keys, stored).all_hit and stored == parts
        got, *of_load = counted(lambda: self.ns.get_into(keys, list(map(self.geometry.slice, LOADED)), call=call))
        assert got.all_hit and self.memory[:] == expected
        return {kvkeep.TIERS[tier] for tier in got.tiers}, *map(max, of_save, of_load)


@pytest.mark.parametrize("pages", [(1024,) * 80, (64 << 10,) * 4, (1152, 144) * 30], ids=["small", "large", "mixed"])
def test_a_staged_chunk_takes_one_copy_and_one_launch(store, pages):
    assert Engine(store, pages, direct_copies=False).round_trip() == ({"dram"}, 1, 1)


def test_a_direct_transfer_takes_one_copy_for_each_block_and_one_launch(store):
    engine = Engine(store)

    def is_direct():
        before = engine.gpu.direct_bytes
        _, copies, launches = engine.round_trip()
        # One part can span two registrations.
        assert copies <= len(SAVED) + 1 and launches == 1
        return engine.gpu.direct_bytes - before == 2 * len(SAVED) * 80 * 1024

    eventually(is_direct)


def test_layers_at_any_distances_fill_several_tables(store):
    assert Engine(store, is_shuffled=True, direct_copies=False).round_trip() == ({"dram"}, 1, 3)


def test_the_tier_gpu_takes_one_launch(store):
    command = [program("kvkeep-agent"), "serve", "--gpu-bytes", "128MiB", "--endpoint", store.endpoint]
    environment = os.environ | {"LD_PRELOAD": driver()._name}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as agent:
        try:
            assert any("is ready" in line for line in agent.stdout)
            engine = Engine(store, direct_copies=False)
            # The save also goes to the server. On a busy host, the agent can answer too late.
            eventually(lambda: engine.round_trip() == ({"gpu"}, 1, 2), 60)
        finally:
            agent.kill()


def test_unaligned_pages_are_copied_singly_with_a_warning(store, caplog):
    assert Engine(store, (1000,) * 8, direct_copies=False).round_trip() == ({"dram"}, 1 + 8 * len(SAVED), 0)
    eventually(lambda: SMALL_PIECES in caplog.text)


@pytest.mark.parametrize(
    ("function", "code"),
    [(b"cuModuleLoadData", 221), (b"cuModuleGetFunction", 500), (b"cuLaunchKernel", 701), (b"cuLaunchKernel", 0)],
    ids=["no compiler", "no function", "refused", "wrong bytes"],
)
def test_a_kernel_that_fails_its_trial_is_not_used(store, caplog, function, code):
    driver().fake_cuda_fail(function, ctypes.c_uint64(1), code)
    assert Engine(store).round_trip()[2] == 0
    eventually(lambda: "the trial of kernel copies has failed" in caplog.text and SMALL_PIECES in caplog.text)


@pytest.mark.parametrize("launch", [2, 5], ids=["save", "load"])
def test_plain_copies_replace_a_refused_launch(store, launch):
    engine = Engine(store, is_shuffled=True, direct_copies=False)
    driver().fake_cuda_fail(b"cuLaunchKernel", ctypes.c_uint64(launch), 701)
    assert engine.round_trip()[1] == 1 + 80 * len(SAVED)


def test_an_avoided_kernel_is_not_even_loaded(store, monkeypatch):
    monkeypatch.setenv("KVKEEP_CUDA_AVOID", "kernel")
    before = driver().fake_cuda_calls(b"cuModuleLoadData")
    assert Engine(store).round_trip()[2] == 0
    assert driver().fake_cuda_calls(b"cuModuleLoadData") == before
