"""Prints the CPU seconds that engine and server together spend on each GB between DRAM and a GPU, with direct and staged copies.

    cargo build --release -p fake-cuda
    PROFILE=release ops/dev/run --script bench/gpu/copy_cost.py [ROUNDS]

No GPU is used. The driver of tests/fake-cuda drops the copies, so the time of a real driver is not included.
"""

import ctypes
import mmap
import os
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

import kvkeep
from testbed import Kvkeepd, program, sizes

MODELS = {"8B": (32, 64 << 10), "70B/4": (80, 16 << 10)}
"""The layers, and the bytes of 16 tokens in one layer of one rank."""
PROMPT_BYTES = 1 << 30
"""Far more than the processor's caches hold."""
WARM_ROUNDS = 2
"""The arena grows and is pinned during these."""


@contextmanager
def measured(server: Kvkeepd, costs: list[float], size: int) -> Iterator[None]:
    """Appends the CPU seconds of this process and the server for each GB."""
    clock = ctypes.c_int()
    assert ctypes.CDLL(None).clock_getcpuclockid(server.process.pid, ctypes.byref(clock)) == 0
    began = time.process_time() + time.clock_gettime(clock.value)
    yield
    costs.append((time.process_time() + time.clock_gettime(clock.value) - began) / size * 1e9)


def compare(driver: ctypes.CDLL, server: Kvkeepd, model: str, rounds: int) -> None:
    layers, row = MODELS[model]
    blocks = PROMPT_BYTES // (layers * row)
    size = blocks * layers * row
    memory = mmap.mmap(-1, size)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    driver.fake_cuda_adopt(ctypes.c_size_t(address), ctypes.c_size_t(size))
    driver.fake_cuda_discard(0)
    gpus = {"direct": kvkeep.Gpu(), "staged": kvkeep.Gpu(direct_copies=False)}
    driver.fake_cuda_discard(1)
    groups = [kvkeep.Group(16, layers * row)]
    layout = kvkeep.KvLayout("m", groups, dtype="bf16", memory_layout="l", hash_algorithm="h", tokens_per_block=16)
    costs: dict[tuple[str, str], list[float]] = defaultdict(list)
    with kvkeep.Client(server.endpoint, liveness_timeout=10).namespace("cost", layout, "weights") as ns:
        assert ns.ready(30)
        for number in range(WARM_ROUNDS + rounds):
            if number == WARM_ROUNDS:
                warm_bytes = gpus["direct"].direct_bytes
            for path, gpu in gpus.items():
                region = gpu.region(address, size)
                keys = [os.urandom(32) for _ in range(blocks)]
                slices = [region.slice(n * row, row, stride=blocks * row, count=layers) for n in range(blocks)]
                with measured(server, costs["save", path], size):
                    assert ns.put_from(keys, slices, call=kvkeep.Call(deadline=60)).all_kept
                with measured(server, costs["load", path], size):
                    assert ns.get_into(keys, slices, call=kvkeep.Call(deadline=60)).all_hit
                ns.remove(keys)
    share = (gpus["direct"].direct_bytes - warm_bytes) / (2 * rounds * size)
    for call in ("load", "save"):
        direct, staged = (statistics.median(costs[call, path][WARM_ROUNDS:]) for path in gpus)
        print(f"{model:6} {call} {direct:12.4f} {staged:12.4f} {direct / staged:6.2f} {share:13.0%}")


def main() -> None:
    driver = ctypes.CDLL(str(program("kvkeepd").with_name("libfake_cuda.so")), mode=ctypes.RTLD_GLOBAL)
    print("model  call  direct s/GB  staged s/GB  ratio  direct bytes")
    for model in MODELS:
        with Kvkeepd("--listen", "127.0.0.1:0", *sizes("2GiB", None)).start_or_close() as server:
            compare(driver, server, model, int(sys.argv[1]) if sys.argv[1:] else 7)


if __name__ == "__main__":
    main()
