"""When the arena is page-locked and released, and what a user sees of it, on the driver of tests/fake-cuda."""

import contextlib
import ctypes
import fcntl
import os
import re
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kvkeep
import pytest
from kvkeep.connectors.option_values import factor
from test_gpu_direct import BYTES, READER, Engine, Store, driver, stalled
from testbed import eventually, free_port, program, sizes

FILE = 64 << 20
ARENA = 4 * FILE
TOKENS = {"acme": "the-token-of-the-tenant-acme", "other": "the-token-of-the-other-tenant"}
STEPS, TURNS, TICKS = 1 << 48, 2 << 48, 1 << 48
"""The bytes of the socket's folder whose locks signal steps and turns, and their number."""


@pytest.fixture
def store() -> Iterator[Store]:
    """A new server that has prepared its whole arena."""
    flags = ["--listen", "127.0.0.1:0", "--metrics-listen", f"127.0.0.1:{free_port()}", "--dram-ready-bytes", "256MiB"]
    with Store(*flags, *sizes("256MiB", None)).start_or_close() as store:
        yield prepared(store)


def prepared(store: Store) -> Store:
    eventually(lambda: sum(path.stat().st_blocks for path in store.memory.rglob("*.slots")) * 512 >= ARENA)
    return store


def with_tenants(store: Store) -> Store:
    tokens = store.folder / "tokens"
    tokens.write_text("".join(f"{name} {token} write\n" for name, token in TOKENS.items()) + f"acme {READER} read\n")
    tokens.chmod(0o600)
    store.configure(f'auth.tokens_file = "{tokens}"')
    return prepared(store)


def pin(gpu: kvkeep.Gpu, store: Store, token: str | None = None, timeout: float = 60) -> bool:
    return gpu.pin(kvkeep.Client(store.endpoint, token=token, liveness_timeout=10), timeout=timeout)


def pinned_engine(store: Store, token: str | None = None, size: int = ARENA, **options: Any) -> Engine:
    engine = Engine(store.endpoint, token, **options)
    is_whole = "max_pinned_bytes" not in options
    eventually(lambda: (pin(engine.gpu, store, token), engine.gpu.pinned_bytes) == (is_whole, size))
    assert engine.ns.register_region(engine.region)
    return engine


def held_files(folder: Path) -> set[str]:
    """Returns the arena files in a folder that this process maps or has open."""
    names = Path("/proc/self/maps").read_text()
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            names += f"{descriptor.readlink()}\n"
    return set(re.findall(rf"{re.escape(str(folder))}/\S+\.slots", names))


def replace(store: Store) -> Path:
    """Starts another server, while the files of the killed one stay linked, as in the tmpfs of a pod. Returns their folder."""
    store.kill()
    former, store.memory = store.memory, store.temporary_folder(in_memory=True)
    store.start()
    return former


@contextlib.contextmanager
def signals(store: Store, *first_bytes: int) -> Iterator[int]:
    """Holds signals of another GPU of the server, and returns its descriptor."""
    folder = os.open(store.data, os.O_RDONLY)
    try:
        for first in first_bytes:
            fcntl.fcntl(folder, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_RDLCK, os.SEEK_SET, first, TICKS, 0))
        yield folder
    finally:
        os.close(folder)


def is_signalled(folder: int, first: int) -> bool:
    asked = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, first + int(time.time() * 4), 1, 0)
    return bool(struct.unpack_from("h", fcntl.fcntl(folder, fcntl.F_OFD_GETLK, asked))[0] != fcntl.F_UNLCK)


def test_the_first_save_to_a_new_server_is_direct(store: Store) -> None:
    engine = pinned_engine(store)
    engine.check_both_directions()
    assert (engine.gpu.direct_bytes, engine.gpu.staged_bytes) == (2 * BYTES, 0)


def test_a_start_locks_its_quota_and_a_reader_claims_nothing(store: Store) -> None:
    with_tenants(store).ctl("tenant", "set-quota", "acme", "--dram", "150MiB")
    reader = kvkeep.Gpu(staging_bytes=8 << 20, chunk_bytes=1 << 20)
    assert pin(reader, store, READER) and reader.pinned_bytes == 0
    pinned_engine(store, TOKENS["acme"], 2 * FILE)
    pinned_engine(store, TOKENS["other"], FILE)


def test_another_tenant_gets_claimed_memory_whose_gpu_cannot_read_its_blocks(store: Store) -> None:
    engine = pinned_engine(with_tenants(store), TOKENS["acme"])
    other = Engine(store.endpoint, TOKENS["other"], transport="port", direct_copies=False)
    puts = [other.put_random(64) for _ in range(10)]
    assert all(other.stored(keys) == parts for keys, parts in puts)
    eventually(lambda: engine.gpu.pinned_bytes <= FILE)
    starts = {part[:16] for _, parts in puts for part in parts}
    for name in held_files(store.memory):
        with contextlib.suppress(FileNotFoundError):
            file = Path(name).read_bytes()
            assert starts.isdisjoint(file[at : at + 16] for at in range(0, len(file), 4096))
    engine.check_both_directions()


@pytest.mark.parametrize("end", ["kill", "stop"])
def test_the_memory_of_a_server_that_has_ended_is_released_without_any_call(store: Store, end: str) -> None:
    engine = Engine(store.endpoint)
    assert engine.ns.put_from([b"k" * 32], engine.slices[:1]).all_kept
    eventually(lambda: engine.gpu.pinned_bytes)
    getattr(store, end)()
    assert list(store.memory.rglob("*.slots"))
    eventually(lambda: engine.gpu.pinned_bytes == 0 and not held_files(store.memory))


def test_an_idle_engine_locks_each_new_server_after_it_has_released_the_last(store: Store) -> None:
    engine = pinned_engine(store)
    for _ in range(2):
        former = replace(store)

        def has_locked_all(former: Path = former) -> bool:
            assert engine.gpu.pinned_bytes <= ARENA
            return not held_files(former) and engine.gpu.pinned_bytes == ARENA

        eventually(has_locked_all, every=0.001)
    assert engine.ns.ready(30)
    eventually(lambda: engine.check_both_directions() or engine.gpu.direct_bytes)


def test_a_running_copy_delays_the_release_of_its_file_and_all_new_locking(store: Store) -> None:
    engine = pinned_engine(store)
    keys, parts = engine.put_random()
    with stalled():
        engine.submit("submit_get", keys)
        former = replace(store)
        assert not pin(engine.gpu, prepared(store), timeout=1.5)
        assert held_files(former)
        assert str(store.memory) not in Path("/proc/self/maps").read_text()
    eventually(lambda: not held_files(former) and engine.gpu.pinned_bytes == ARENA)
    assert engine.parts() == parts


def test_a_paused_server_keeps_its_memory_locked(store: Store) -> None:
    engine = pinned_engine(store)
    store.process.send_signal(signal.SIGSTOP)
    with Store("--listen", "127.0.0.1:0", *sizes("64MiB", None)).start_or_close() as witness:
        assert pin(engine.gpu, witness) and engine.gpu.pinned_bytes > ARENA
    eventually(lambda: not held_files(witness.memory))
    eventually(lambda: engine.gpu.pinned_bytes == ARENA)


def test_a_gpu_waits_for_its_turn_only_while_an_engine_runs_steps(store: Store) -> None:
    gpus = [kvkeep.Gpu(staging_bytes=8 << 20, chunk_bytes=1 << 20, pin_pause_factor=each) for each in (2, 0, 2)]
    # A GPU waits 5 s for a turn that never ends, and would need four turns.
    with signals(store, TURNS):
        assert pin(gpus[0], store, timeout=19)
    with signals(store, TURNS, STEPS):
        assert pin(gpus[1], store, timeout=19)
        assert not pin(gpus[2], store, timeout=0.5)
    eventually(lambda: gpus[2].pinned_bytes == gpus[1].pinned_bytes > 0)


def test_steps_and_transfers_are_signalled_to_other_gpus_until_they_end(store: Store) -> None:
    engine = pinned_engine(store)
    with signals(store) as folder:
        assert not is_signalled(folder, STEPS)
        for step in (engine.gpu.note_step, engine.check_both_directions):
            eventually(lambda step=step: step() or is_signalled(folder, STEPS))
            eventually(lambda: not is_signalled(folder, STEPS))


def test_a_signal_ends_the_wait_for_page_locking(store: Store) -> None:
    script = f"""
from test_gpu_pinning import *
driver()
gpu = kvkeep.Gpu(staging_bytes=8 << 20, chunk_bytes=1 << 20)
os.environ["FAKE_CUDA_PIN_MS_PER_GB"] = "100000000"
signal.signal(signal.SIGALRM, lambda *_: os._exit(7))
signal.alarm(1)
gpu.pin(kvkeep.Client({store.endpoint!r}, liveness_timeout=10), timeout=3600)
"""
    ended = subprocess.run([sys.executable, "-c", script], cwd=Path(__file__).parent, timeout=60, check=False)
    assert ended.returncode == 7


@pytest.mark.parametrize("value", [-1, 101, float("nan"), float("inf")])
def test_a_pause_factor_out_of_range_is_refused(value: float) -> None:
    driver()
    with pytest.raises(kvkeep.Error, match="from 0 to 100"):
        kvkeep.Gpu(staging_bytes=8 << 20, chunk_bytes=1 << 20, pin_pause_factor=value)
    for given in (value, "fast", True):
        with pytest.raises(ValueError, match=r"option pin_pause_factor: .* from 0 to 100"):
            factor("pin_pause_factor", given)


def test_status_and_metrics_show_the_locked_memory_and_the_share_of_direct_copies(store: Store) -> None:
    assert "gpu_copies" not in store.ctl("status")
    direct = pinned_engine(store, size=FILE, max_pinned_bytes=FILE)
    remote = Engine(store.endpoint, transport="port")
    for engine in (direct, direct, direct, remote):
        engine.check_both_directions()
    uuid = (b"FAKE-CUDA-DEVIC" + bytes(1)).hex()
    gpus = [{"gpu": uuid, "tenant": "default", "pinned_bytes": FILE, "unpinned_bytes": ARENA - FILE}]
    copies = {"direct_bytes": 6 * BYTES, "staged_bytes": 2 * BYTES, "direct_percent": 75, "gpus": gpus}
    eventually(lambda: store.ctl("status")["gpu_copies"] == copies)
    labels = f'{{gpu="{uuid}",tenant="default"}}'
    names = ["direct_bytes_total", "staged_bytes_total", f"pinned_bytes{labels}", f"unpinned_bytes{labels}"]
    expected = [6 * BYTES, 2 * BYTES, FILE, ARENA - FILE]
    eventually(lambda: [store.metric(re.escape(f"gpu_{name}")) for name in names] == expected)
    text = subprocess.check_output([program("kvkeepctl"), "--endpoint", store.endpoint, "status"], text=True)
    assert "6.00 MiB direct (75 %), 2.00 MiB staged" in text
    assert "for 1 GPU: 64.00 MiB of tenant default, but not another 192.00 MiB" in text


def test_the_utilization_that_the_warning_names_leaves_room_for_the_whole_arena(
    store: Store, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    total, context = 4 << 30, 1 << 30

    def pins_all(utilization: float) -> bool:
        monkeypatch.setenv("FAKE_CUDA_MEM", str(total))
        gpu = kvkeep.Gpu(staging_bytes=8 << 20, chunk_bytes=1 << 20)
        # What the engine leaves.
        monkeypatch.setenv("FAKE_CUDA_MEM", str(max(0, int(total * (1 - utilization)) - context)))
        return pin(gpu, store) and gpu.pinned_bytes > 0

    driver()
    assert not pins_all(0.92)
    assert "start vLLM with --gpu-memory-utilization 0.68" in caplog.text
    assert not pins_all(0.69)
    assert pins_all(0.68)


def test_the_driver_charges_for_locking_and_unlocking(monkeypatch: pytest.MonkeyPatch) -> None:
    size, context = ctypes.c_size_t(10**7), ctypes.c_size_t()
    memory = ctypes.create_string_buffer(size.value)
    monkeypatch.setenv("FAKE_CUDA_PIN_MS_PER_GB", "20000")
    driver().cuInit(0)
    driver().cuDevicePrimaryCtxRetain(ctypes.byref(context), 0)
    driver().cuCtxPushCurrent_v2(context)
    for call in (lambda: driver().cuMemHostRegister_v2(memory, size, 0), lambda: driver().cuMemHostUnregister(memory)):
        began = time.monotonic()
        assert call() == 0 and time.monotonic() - began >= 0.2
    driver().cuCtxPopCurrent_v2(ctypes.byref(context))
