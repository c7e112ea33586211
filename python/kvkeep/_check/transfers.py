"""The steps that move blocks between one GPU and a server."""

import mmap
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import torch

import kvkeep

from .device import (
    BLOCK_BYTES,
    TRIES,
    Pool,
    Store,
    compare,
    link_speeds,
    median_seconds,
    random_blocks,
    random_keys,
    seconds,
    use_gpu,
    without_fallbacks,
)
from .job import GIB, MIB, CheckError, job, milliseconds, row, scaled, speed, trial, wait_until
from .programs import Server, gpu_tier

_READERS = 8


def _disk_speed() -> float:
    """Returns the speed of direct reads in bytes per second."""
    piece = os.urandom(4 * MIB)
    size = scaled(2 * GIB, 16 * MIB)
    with tempfile.NamedTemporaryFile(dir=job().disk) as file:
        for _ in range(size // len(piece)):
            file.write(piece)
        file.flush()
        os.fsync(file.fileno())
        direct = os.open(file.name, os.O_RDONLY | os.O_DIRECT)

        def read(reader: int) -> None:
            # Direct reads need aligned memory, which an anonymous mapping has.
            with mmap.mmap(-1, len(piece)) as memory:
                for offset in range(reader * len(piece), size, _READERS * len(piece)):
                    os.preadv(direct, [memory], offset)

        with ThreadPoolExecutor(_READERS) as threads:
            took = seconds(lambda: list(threads.map(read, range(_READERS))))
        os.close(direct)
    return size / took


def blocks() -> None:
    use_gpu()
    to_gpu, from_gpu = link_speeds()
    row("Limits", what="to the GPU", speed=speed(to_gpu))
    row("Limits", what="from the GPU", speed=speed(from_gpu))
    expected = random_blocks(scaled(1024, 8))
    for copies in ("direct", "staged"):
        with trial(f"DRAM, {copies} copies"), Server() as server:
            _measure_blocks(server, expected, "dram", copies, to_gpu)
    with trial("NVMe"), Server(has_disk=True) as server:
        disk = _disk_speed()
        row("Limits", what="from the disk", speed=speed(disk))
        _measure_blocks(server, expected, "nvme", "direct", min(to_gpu, disk))


def _measure_blocks(server: Server, expected: torch.Tensor, tier: str, copies: str, limit: float) -> None:
    """`limit`: the highest possible speed of loads, in bytes per second."""
    sets = [random_keys(len(expected)) for _ in range(TRIES)]
    memory = expected.clone()
    tiers: set[str] = set()
    # The drive writes a block into the engine's buffer when it is read for the first time.
    is_from_drive = tier == "nvme"

    def measure(work: Callable[[], object], *, is_staged: bool = False) -> tuple[float, float]:
        """Returns bytes per second, and CPU seconds for each GB."""
        cpu = server.cpu_seconds() + time.process_time()
        with store.unmixed(is_staged=is_staged):
            took = seconds(work)
        return memory.nbytes / took, (server.cpu_seconds() + time.process_time() - cpu) / memory.nbytes * 1e9

    def load(keys: list[bytes]) -> None:
        tiers.update(str(kvkeep.TIERS[code]) for code in set(pool.load(keys).tiers))

    with Store(server.endpoint, is_direct=copies == "direct") as store:
        store.lock(server.arena_bytes())
        pool = Pool(store, [memory], is_scattered=True)
        saves = [measure(partial(pool.save, keys, is_durable=is_from_drive)) for keys in sets]
        if is_from_drive:
            server.lose_memory()
            wait_until(lambda: not store.gpu.pinned_bytes, "the old arena is unlocked")
            server.start()
            store.wait_for(sets[-1])
            store.lock(server.arena_bytes())
        loads = []
        for keys in sets:
            pool.clear()
            loads.append(measure(partial(load, keys), is_staged=is_from_drive))
            compare(expected, memory)
    load_speed, load_cpu = map(statistics.median, zip(*loads, strict=True))
    save_speed, save_cpu = map(statistics.median, zip(*saves, strict=True))
    row(
        "Blocks",
        tier=" and ".join(sorted(tiers)),
        copies="direct saves, staged loads" if is_from_drive else copies,
        loads=speed(load_speed),
        of_the_limit=round(load_speed / limit, 2),
        CPU_seconds_per_GB=round(load_cpu, 3),
        saves=speed(save_speed),
        CPU_seconds_per_GB_saved=round(save_cpu, 3),
    )


def layouts() -> None:
    use_gpu()
    expected = random_blocks(scaled(512, 4))
    with Server() as server, Store(server.endpoint) as store:
        store.lock(server.arena_bytes())
        for layers in scaled([32, 256], [32]):
            pages = expected.view(len(expected), layers, -1)
            size = f"{layers} pages of {BLOCK_BYTES // layers >> 10} KiB"
            with trial(name := f"strided, {size}"):
                _measure_layout(store, expected, name, [pages.transpose(0, 1).contiguous().transpose(0, 1)])
            with trial(name := f"kernel, {size}"):
                _measure_layout(store, expected, name, [layer.contiguous() for layer in pages.unbind(1)])
        with trial("contiguous"):
            _measure_layout(store, expected, "contiguous", [expected.clone()])


def _measure_layout(store: Store, expected: torch.Tensor, name: str, tensors: list[torch.Tensor]) -> None:
    """Contiguous blocks take the opposite way, because a load could undo the mistake of its save."""
    returned = expected.clone()
    contiguous = Pool(store, [returned])
    pool = Pool(store, tensors, is_scattered=True)
    contiguous.ids = pool.ids
    stored = random_keys(len(expected))
    sets = [random_keys(len(expected)) for _ in range(TRIES)]
    contiguous.save(stored)
    pool.clear()
    with without_fallbacks(), store.unmixed():
        load = median_seconds(lambda: pool.load(stored))
        save = statistics.median(seconds(partial(pool.save, keys)) for keys in sets)
    compare(expected, torch.cat([tensor.flatten(1) for tensor in tensors], dim=1))
    contiguous.clear()
    contiguous.load(sets[-1])
    compare(expected, returned)
    for keys in (stored, *sets):
        store.namespace.remove(keys)
    row("Layouts", layout=name, copies="direct", loads=speed(pool.nbytes / load), saves=speed(pool.nbytes / save))


def tier() -> None:
    use_gpu()
    expected = random_blocks(scaled(512, 8))
    memory = expected.clone()
    keys = random_keys(len(expected))
    with Server() as server, Store(server.endpoint) as store:
        store.lock(server.arena_bytes())
        pool = Pool(store, [memory])
        pool.save(keys)
        with store.unmixed():
            from_dram = median_seconds(lambda: pool.load(keys))

        def is_from_gpu() -> bool:
            return {kvkeep.TIERS[code] for code in set(pool.load(keys).tiers)} == {"gpu"}

        # An engine can use half of the tier in one call.
        with gpu_tier(server.endpoint, 4 * expected.nbytes):
            wait_until(is_from_gpu, "the tier has all blocks", 30)
            pool.clear()
            hits = []
            from_gpu = median_seconds(lambda: hits.append(is_from_gpu()))
            compare(expected, memory)
    if not all(hits):
        raise CheckError("the tier has lost blocks although it was not full")
    size = f"{expected.nbytes / MIB:.0f} MiB"
    row("Tier in GPU memory", size=size, from_GPU_memory=milliseconds(from_gpu), from_DRAM=milliseconds(from_dram))


def calls() -> None:
    use_gpu()
    expected = random_blocks(scaled(512, 16))
    memory = expected.clone()
    keys = random_keys(len(expected))
    per_chunk = scaled(8, 1)
    with Server() as server, Store(server.endpoint, chunk_bytes=per_chunk * BLOCK_BYTES) as store:
        store.lock(server.arena_bytes())
        pool = Pool(store, [memory])
        pool.save(keys)

        def load_in_turns() -> None:
            for first in range(0, len(keys), per_chunk):
                pool.load(keys[first : first + per_chunk], first)

        with store.unmixed():
            pairs = [(seconds(lambda: pool.load(keys)), seconds(load_in_turns)) for _ in range(5)]
            at_once, in_turns = map(statistics.median, zip(*pairs, strict=True))
            fences = [_fence_seconds(store, pool, keys, after=at_once / 4) for _ in range(5)]
        missed = _miss_seconds(server, store, pool, keys)
        store.wait_for(keys)
        pool.clear()
        pool.load(keys)
        compare(expected, memory)
    row(
        "Calls",
        chunks=len(keys) // per_chunk,
        copies="direct",
        at_once=milliseconds(at_once),
        in_turns=milliseconds(in_turns),
        ratio=round(at_once / in_turns, 2),
        miss_of_a_suspended_server=milliseconds(missed),
        CPU_time_of_a_fence=f"{1e3 * statistics.median(fences):.3f} ms, at most {1e3 * max(fences):.3f} ms",
    )


def _fence_seconds(store: Store, pool: Pool, keys: list[bytes], after: float) -> float:
    order = store.order()
    pool.submit_load(keys, order)
    time.sleep(after)
    began = time.thread_time()
    order.fence()
    took = time.thread_time() - began
    if not store.namespace.wait(0, 1, 30):
        raise CheckError("a load has not ended within 30 s of its fence")
    return took


def _miss_seconds(server: Server, store: Store, pool: Pool, keys: list[bytes]) -> float:
    with store.connect(liveness_timeout=0.1) as impatient:

        def load() -> kvkeep.GetResult:
            return impatient.get_into(keys, pool.geometry, pool.ids, call=store.call())

        # The first call registers the memory, for which a server has more time.
        wait_until(lambda: load().all_hit, "a client with a liveness timeout of 100 ms loads its blocks", 30)
        with server.suspended():
            began = time.perf_counter()
            if load().hits:
                raise CheckError("a suspended server has sent blocks")
            return time.perf_counter() - began


def killed() -> None:
    use_gpu()
    expected = random_blocks(scaled(1024, 16))
    memory = expected.clone()
    keys = random_keys(len(expected))
    with Server() as server, Store(server.endpoint) as store:
        store.lock(server.arena_bytes())
        pool = Pool(store, [memory])
        pool.save(keys)
        whole = seconds(lambda: pool.load(keys))
        pool.clear()
        pool.submit_load(keys)
        time.sleep(whole / 3)
        began = time.perf_counter()
        server.kill()
        done = store.namespace.wait(0, 1, 30)
        took = time.perf_counter() - began
        if not done or (got := done[0].get_result) is None:
            raise CheckError("the load has not ended within 30 s of the server's death")
        hits = [n for n, status in enumerate(got.statuses) if status == kvkeep.HIT]
        compare(expected[hits], memory[hits])
        server.start()
        store.wait_for(keys)
        pool.clear()
        pool.load(keys)
        compare(expected, memory)
    row("Killed server", loaded_before=f"{len(hits)} of {len(keys)} blocks", the_load_ended_after=milliseconds(took))
