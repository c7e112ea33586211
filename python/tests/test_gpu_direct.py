"""Copies between a GPU and the server's arena. The driver of tests/fake-cuda treats host memory as that of a GPU."""

import ctypes
import os
import re
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import kvkeep
import pytest
from conftest import collect, layout, prefix
from testbed import Kvkeepd, eventually, free_port, program, sizes

LAYERS = 8
ROW = 32 << 10
BLOCKS = 4
PART = LAYERS * ROW
BYTES = BLOCKS * PART
READER = "a-token-that-may-only-read"


def driver() -> ctypes.CDLL:
    return ctypes.CDLL(str(program("kvkeepd").with_name("libfake_cuda.so")), mode=ctypes.RTLD_GLOBAL)


def strided_copies() -> int:
    return driver().fake_cuda_calls(b"cuMemcpy2DAsync_v2")


@contextmanager
def stalled() -> Iterator[None]:
    driver().fake_cuda_stall(1)
    try:
        yield
    finally:
        driver().fake_cuda_stall(0)


class Store(Kvkeepd):
    def metric(self, name: str) -> float:
        """Returns NaN, which equals nothing, until the server has published the metric."""
        address = self.flags[self.flags.index("--metrics-listen") + 1]
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/metrics") as page:
            found = re.search(rf"^kvkeep_{name} (\S+)", page.read().decode(), re.MULTILINE)
        return float(found[1] if found else "nan")

    def configure(self, text: str) -> None:
        (self.folder / "config").write_text(text)
        self.kill()
        self.start("--config", self.folder / "config")


@pytest.fixture
def store() -> Iterator[Store]:
    flags = ["--listen", "127.0.0.1:0", "--metrics-listen", f"127.0.0.1:{free_port()}"]
    with Store(*flags, *sizes("64MiB", "256MiB")).start_or_close() as store:
        yield store


class Engine:
    """A KV cache with random bytes, in which all blocks of a layer come before the next layer."""

    def __init__(self, endpoint: str, token: str | None = None, transport: str = "fastest", **options: Any) -> None:
        self.memory = ctypes.create_string_buffer(os.urandom(BYTES), BYTES)
        driver().fake_cuda_adopt(self.memory, ctypes.c_size_t(BYTES))
        self.gpu = kvkeep.Gpu(staging_bytes=8 * BYTES, chunk_bytes=BYTES, **options)
        self.region = self.gpu.region(ctypes.addressof(self.memory), BYTES)
        self.slices = [self.region.slice(n * ROW, ROW, stride=BLOCKS * ROW, count=LAYERS) for n in range(BLOCKS)]
        client = kvkeep.Client(endpoint, token=token, transport=transport, liveness_timeout=10)
        self.ns = client.namespace("direct", layout(PART), "w")
        assert self.ns.ready(30)

    def parts(self) -> list[bytes]:
        rows = [self.memory[at : at + ROW] for at in range(0, BYTES, ROW)]
        return [b"".join(rows[block::BLOCKS]) for block in range(BLOCKS)]

    def put_random(self, count: int = BLOCKS, **options: Any) -> tuple[list[bytes], list[bytes]]:
        keys = prefix(count)
        parts = [os.urandom(PART) for _ in range(count)]
        eventually(lambda: self.ns.put_from(keys, parts, **options).all_kept)
        return keys, parts

    def stored(self, keys: list[bytes]) -> list[bytearray]:
        parts = [bytearray(PART) for _ in keys]
        assert self.ns.get_into(keys, parts).all_hit
        return parts

    def pinned(self) -> "Engine":
        self.put_random(1)
        eventually(lambda: self.ns.register_region(self.region) and self.gpu.pinned_bytes)
        return self

    def submit(self, method: str, keys: list[bytes]) -> int:
        """Returns when the driver has the copies."""
        before = strided_copies()
        ticket = getattr(self.ns, method)(keys, self.slices, call=kvkeep.Call(deadline=60))
        eventually(lambda: strided_copies() == before + BLOCKS)
        return ticket

    def check_both_directions(self) -> None:
        keys, parts = self.put_random()
        assert self.ns.get_into(keys, self.slices).all_hit
        assert self.parts() == parts
        assert self.ns.put_from(keys := prefix(BLOCKS), self.slices).all_kept
        assert self.stored(keys) == parts


def test_each_block_is_one_copy_from_or_to_the_arena(store: Store) -> None:
    engine = Engine(store.endpoint).pinned()
    before = strided_copies()
    engine.check_both_directions()
    assert (engine.gpu.direct_bytes, strided_copies() - before) == (2 * BYTES, 2 * BLOCKS)
    eventually(lambda: store.metric("dram_pinned_bytes") == store.metric("reservations") == 0)


def test_a_part_can_end_within_a_row_of_its_slice(store: Store) -> None:
    engine = Engine(store.endpoint).pinned()
    (keys, (part,)) = engine.put_random(1)
    row = 50_000
    expected = bytearray(engine.memory.raw)
    assert engine.ns.get_into(keys, [engine.region.slice(0, row, stride=2 * row, count=8)]).all_hit
    for at in range(0, PART, row):
        expected[2 * at : 2 * at + min(row, PART - at)] = part[at : at + row]
    assert engine.memory.raw == expected


def test_the_option_forces_the_staged_path(store: Store) -> None:
    engine = Engine(store.endpoint, direct_copies=False)
    engine.check_both_directions()
    assert (engine.gpu.direct_copies, engine.gpu.pinned_bytes, engine.gpu.direct_bytes) == (False, 0, 0)


def test_a_failed_trial_is_logged_and_selects_the_staged_path(
    store: Store, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVKEEP_CUDA_AVOID", "batch,strided,kernel")
    driver().fake_cuda_fail(b"cuMemcpyAsync", ctypes.c_uint64(1), 801)
    engine = Engine(store.endpoint)
    engine.check_both_directions()
    assert (engine.gpu.direct_copies, engine.gpu.direct_bytes) == (False, 0)
    assert "the trial of direct copies has failed" in caplog.text


@pytest.mark.parametrize("host_pointer", ["0", "1"])
def test_layers_beyond_the_largest_pitch_take_no_strided_copy(
    store: Store, monkeypatch: pytest.MonkeyPatch, host_pointer: str
) -> None:
    monkeypatch.setenv("FAKE_CUDA_MAX_PITCH", str(BLOCKS * ROW - 1))
    monkeypatch.setenv("FAKE_CUDA_HOST_POINTER", host_pointer)
    engine = Engine(store.endpoint).pinned()
    before = strided_copies()
    engine.check_both_directions()
    assert (engine.gpu.direct_bytes, strided_copies()) == (2 * BYTES, before)


@pytest.mark.parametrize(("refused", "launches"), [(None, 2), (b"cuLaunchKernel", 2), (b"cuMemAlloc_v2", 1)])
def test_distant_layers_pass_through_a_buffer_if_the_gpu_has_room(
    store: Store, monkeypatch: pytest.MonkeyPatch, refused: bytes | None, launches: int
) -> None:
    monkeypatch.setenv("FAKE_CUDA_MAX_PITCH", str(BLOCKS * ROW - 1))
    engine = Engine(store.endpoint).pinned()
    before = driver().fake_cuda_calls(b"cuLaunchKernel")
    (keys, parts) = engine.put_random(3)
    slices = engine.slices[:3][::-1]
    if refused:
        driver().fake_cuda_fail(refused, ctypes.c_uint64(1), 2)
    assert engine.ns.get_into(keys, slices).all_hit
    assert engine.parts()[:3] == parts[::-1]
    assert engine.ns.put_from(keys := prefix(3), slices).all_kept
    assert (engine.stored(keys), driver().fake_cuda_calls(b"cuLaunchKernel") - before) == (parts, launches)


def test_pinned_memory_is_bounded_and_ends_with_its_files(store: Store, caplog: pytest.LogCaptureFixture) -> None:
    file_bytes = next(store.memory.rglob("arena-0000.slots")).stat().st_size
    engine = Engine(store.endpoint, max_pinned_bytes=file_bytes).pinned()
    eventually(lambda: engine.check_both_directions() or "max_pinned_bytes" in caplog.text)
    assert engine.gpu.pinned_bytes == file_bytes
    store.lose_memory()
    eventually(lambda: engine.gpu.pinned_bytes == 0)
    store.start()
    engine.pinned().check_both_directions()


def test_a_reader_loads_from_files_that_it_cannot_change(store: Store) -> None:
    (tokens := store.folder / "tokens").write_text(f"default {READER} read\n")
    tokens.chmod(0o600)
    store.configure(f'auth.tokens_file = "{tokens}"')
    keys, parts = Engine(store.endpoint).put_random()
    reader = Engine(store.endpoint, READER)
    eventually(lambda: reader.ns.get_into(keys, reader.slices).all_hit and reader.gpu.direct_bytes)
    assert reader.parts() == parts
    mappings = [line for line in Path("/proc/self/maps").read_text().splitlines() if str(store.memory) in line]
    assert {line.split()[1] for line in mappings} == {"r--s"}


def test_a_damaged_slot_does_not_reach_the_gpu(store: Store) -> None:
    engine = Engine(store.endpoint).pinned()
    keys, parts = engine.put_random(durability="durable")
    (path,) = (path for path in store.memory.rglob("*.slots") if parts[1] in path.read_bytes())
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"damage", file.read().index(parts[1]) + PART - 6)
    got = engine.ns.get_into(keys, engine.slices)
    assert [kvkeep.TIERS[tier] for tier in got.tiers] == ["dram", "nvme", "dram", "dram"]
    assert (engine.parts(), engine.gpu.direct_bytes) == (parts, BYTES)


@pytest.mark.parametrize(("promote_at_use", "direct_reads"), [(0, BLOCKS), (1, 0)])
def test_the_gpu_copies_from_where_the_disk_has_written(store: Store, promote_at_use: int, direct_reads: int) -> None:
    keys, parts = Engine(store.endpoint).put_random(durability="durable")
    store.lose_memory()
    store.configure(f"nvme.promote_at_use = {promote_at_use}")
    engine = Engine(store.endpoint).pinned()
    assert engine.ns.get_into(keys, engine.slices).all_hit
    assert engine.parts() == parts
    eventually(lambda: store.metric("nvme_direct_reads_total") == direct_reads)
    assert engine.gpu.direct_bytes == (BLOCKS - direct_reads) * PART


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_the_slots_of_removed_blocks_are_kept_until_their_copy_ends(store: Store, is_cancelled: bool) -> None:
    engine = Engine(store.endpoint).pinned()
    keys, parts = engine.put_random(durability="durable")
    with stalled():
        ticket = engine.submit("submit_get", keys)
        assert not is_cancelled or engine.ns.cancel(ticket)
        engine.ns.remove(keys)
        engine.put_random(4 * BLOCKS)
        eventually(lambda: store.metric("dram_pinned_bytes") == BYTES)
    eventually(lambda: store.metric("dram_pinned_bytes") == 0)
    assert engine.parts() == parts


def test_a_load_that_outlives_its_server_is_a_miss(store: Store) -> None:
    engine = Engine(store.endpoint).pinned()
    keys, _ = engine.put_random()
    with stalled():
        engine.submit("submit_get", keys)
        store.restart()
    assert collect(engine.ns, 0, 1)[0].get_result.hits == 0


@pytest.mark.parametrize("end", ["cancel", "expiry", "restart"])
def test_a_late_copy_of_a_save_overwrites_no_other_block(store: Store, end: str) -> None:
    if end == "expiry":
        store.configure("limits.reservation_ms = 500")
    engine = Engine(store.endpoint).pinned()
    other = Engine(store.endpoint)
    before = driver().fake_cuda_to_host_bytes()
    with stalled():
        ticket = engine.submit("submit_put", prefix(BLOCKS))
        if end == "cancel":
            assert engine.ns.cancel(ticket)
        elif end == "restart":
            store.restart()
        eventually(lambda: store.metric("reservations") == 0, 20)
        _, parts = other.put_random(4 * BLOCKS)
    eventually(lambda: driver().fake_cuda_to_host_bytes() >= before + BYTES)
    arena = b"".join(path.read_bytes() for path in store.memory.rglob("*.slots"))
    assert [n for n, part in enumerate(parts) if part not in arena] == []


def test_the_slots_of_a_killed_engine_are_free_after_a_second(store: Store) -> None:
    script = f"""
from test_gpu_direct import *
engine = Engine({store.endpoint!r}).pinned()
with stalled():
    engine.submit("submit_get", engine.put_random()[0])
    engine.submit("submit_put", prefix(BLOCKS))
    print(flush=True)
    input()
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script], cwd=Path(__file__).parent, **pipes) as child:
        assert child.stdout.readline()
        eventually(lambda: (store.metric("dram_pinned_bytes"), store.metric("reservations")) == (BYTES, BLOCKS))
        killed = time.monotonic()
        child.kill()
    eventually(lambda: store.metric("dram_pinned_bytes") == store.metric("reservations") == 0, 20)
    assert time.monotonic() - killed >= 1


@pytest.mark.parametrize("path", ["direct", "staged", "tcp"])
def test_parts_that_are_stored_or_being_written_stay_on_the_gpu(store: Store, path: str) -> None:
    store.configure("limits.stall_ms = 600000")
    engine = Engine(store.endpoint, transport="port" if path == "tcp" else "fastest", direct_copies=path != "staged")
    if path == "direct":
        engine.pinned()
    keys = prefix(BLOCKS)
    parts = engine.parts()
    before = driver().fake_cuda_to_host_bytes()
    assert engine.ns.put_from(keys[1:2], parts[1:2], parent=keys[0], first_block=1).all_kept
    with stalled():
        engine.ns.submit_put(keys, engine.slices, call=kvkeep.Call(deadline=60))
        eventually(lambda: store.metric("reservations") == BLOCKS - 1)
        second = engine.ns.put_from(keys, engine.slices)
    assert list(second.outcomes) == [kvkeep.IN_PROGRESS, kvkeep.ALREADY_PRESENT, *[kvkeep.IN_PROGRESS] * 2]
    assert collect(engine.ns, 0, 1)[0].put_result.all_kept
    assert engine.ns.put_from(keys, engine.slices, durability="durable").all_kept
    assert driver().fake_cuda_to_host_bytes() - before == BYTES - PART
    store.lose_memory()
    store.start()
    assert Engine(store.endpoint).stored(keys) == parts


def test_the_small_files_of_a_further_tenant_are_pinned_as_it_grows(store: Store) -> None:
    token = "the-token-of-a-small-tenant"
    tokens = store.folder / "tokens"
    tokens.write_text(f"small {token} write\n")
    tokens.chmod(0o600)
    store.configure(f'[auth]\ntokens_file = "{tokens}"')
    Engine(store.endpoint).put_random()
    engine = Engine(store.endpoint, token).pinned()
    assert engine.gpu.pinned_bytes < 2 * PART
    keys, parts = engine.put_random()

    def loads_directly() -> bool:
        ctypes.memset(engine.memory, 0, BYTES)
        before = strided_copies()
        assert engine.ns.get_into(keys, engine.slices).all_hit
        assert engine.parts() == parts
        return engine.gpu.pinned_bytes > PART + BYTES and strided_copies() == before + BLOCKS

    eventually(loads_directly)
    engine.check_both_directions()
