"""Blocks in the memory of a GPU. The driver of tests/fake-cuda treats host memory as that of a GPU."""

import ctypes
import os
import time
from pathlib import Path

import pytest
from conftest import BLOCK, eventually, layout, prefix

import kvkeep

BLOCKS = 8


@pytest.fixture(scope="module")
def driver():
    """The driver, which cargo builds next to the server. It must be loaded before the first GPU is opened."""
    path = Path(os.environ["KVKEEP_KVKEEPD"]).with_name("libfake_cuda.so")
    driver = ctypes.CDLL(str(path), mode=ctypes.RTLD_GLOBAL)
    driver.fake_cuda_adopt.argtypes = [ctypes.c_size_t, ctypes.c_size_t]
    return driver


@pytest.fixture(scope="module")
def gpu(driver):
    return kvkeep.Gpu(0, staging_bytes=8 * BLOCK, chunk_bytes=2 * BLOCK)


class Tensor:
    """Memory that counts as that of a GPU, as a tensor of PyTorch has it."""

    def __init__(self, driver, gpu, content: bytes):
        self._memory = ctypes.create_string_buffer(content, len(content))
        driver.fake_cuda_adopt(ctypes.addressof(self._memory), len(content))
        self.region = gpu.region(ctypes.addressof(self._memory), len(content))

    def slices(self, size: int = BLOCK) -> list[kvkeep.MemorySlice]:
        return [self.region.slice(at, size) for at in range(0, len(self.region), size)]

    def content(self) -> bytes:
        return self._memory.raw


def test_blocks_survive_the_server_and_return_to_the_gpu(own, driver, gpu):
    ns = own.namespace()
    keys, written = prefix(BLOCKS), os.urandom(BLOCKS * BLOCK)
    source = Tensor(driver, gpu, written)
    put = ns.put_from(keys, source.slices(), durability="durable", call=kvkeep.Call(order=gpu.order()))
    assert put.kept == BLOCKS, put.error
    own.kill()
    into = Tensor(driver, gpu, bytes(BLOCKS * BLOCK))
    assert not ns.get_into(keys, into.slices()).all_hit
    own.start()
    eventually(lambda: ns.get_into(keys, into.slices(), call=kvkeep.Call(order=gpu.order())).all_hit)
    assert into.content() == written


def test_a_put_that_needs_more_reservations_than_the_server_allows_stores_all_blocks(server, driver):
    size, count = 2 << 20, 48                   # 96 MiB. The server allows 64 MiB at the same time
    gpu, keys = kvkeep.Gpu(0), prefix(count)
    with server.namespace(layout(size)) as ns:
        source = Tensor(driver, gpu, os.urandom(size) * count)
        put = ns.put_from(keys, source.slices(size))
        assert put.all_kept, (put.kept, put.error)


def test_a_suspended_server_is_a_miss_long_before_the_deadline(own, driver, gpu):
    ns, keys, written = own.namespace(liveness_timeout=0.1), prefix(BLOCKS), os.urandom(BLOCKS * BLOCK)
    source, into = Tensor(driver, gpu, written), Tensor(driver, gpu, bytes(BLOCKS * BLOCK))
    eventually(lambda: ns.put_from(keys, source.slices()).all_kept)
    own.pause()
    started = time.monotonic()
    got = ns.get_into(keys, into.slices(), call=kvkeep.Call(deadline=60, order=gpu.order()))
    seconds = time.monotonic() - started
    assert (got.hits, got.reason, got.in_doubt) == (0, "unreachable", [])
    assert into.content() == bytes(BLOCKS * BLOCK)
    assert seconds < 20, "the call takes 0.1 s on an idle machine"
    own.resume()
    eventually(lambda: ns.get_into(keys, into.slices(), call=kvkeep.Call(order=gpu.order())).all_hit)
    assert into.content() == written


def test_a_call_does_not_copy_after_its_fence(ns, driver, gpu):
    source, order = Tensor(driver, gpu, bytes(BLOCK)), gpu.order()
    order.fence()
    put = ns.put_from(prefix(1), source.slices(), call=kvkeep.Call(order=order))
    assert put.kept == 0


def test_a_forked_child_gets_misses_and_leaves_the_host_memory_of_its_parent_alone(ns, driver, gpu):
    keys, source = prefix(1), Tensor(driver, gpu, os.urandom(BLOCK))
    assert ns.put_from(keys, source.slices()).all_kept
    child = os.fork()
    if child == 0:
        try:
            os._exit(ns.get_into(keys, source.slices()).hits)
        finally:
            os._exit(99)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert ns.get_into(keys, source.slices()).all_hit


def test_the_cpu_cannot_access_the_memory_of_a_gpu(gpu):
    with pytest.raises(BufferError, match="GPU"):
        memoryview(gpu.region(1 << 21, BLOCK))
    with pytest.raises(kvkeep.Error, match="GPU|gpu"):
        kvkeep.Gpu(7)


def test_chunks_move_over_tcp_on_several_threads(server, driver, monkeypatch):
    monkeypatch.setenv("KVKEEP_TCP_THREADS", "4")
    gpu = kvkeep.Gpu(0, staging_bytes=32 << 20, chunk_bytes=8 << 20)
    keys = prefix(300)
    source = Tensor(driver, gpu, os.urandom(len(keys) * BLOCK))
    into = Tensor(driver, gpu, bytes(len(keys) * BLOCK))
    with server.client(transport="port", liveness_timeout=10).namespace("remote", layout(), "weights") as ns:
        assert ns.ready(30)
        assert ns.put_from(keys, source.slices(), call=kvkeep.Call(order=gpu.order())).all_kept
        assert ns.get_into(keys, into.slices(), call=kvkeep.Call(order=gpu.order())).all_hit
    assert into.content() == source.content()
