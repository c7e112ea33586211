"""Prints the CPU seconds that engine and server together spend on saving a GB, with and without the check of its values.

    cargo build --release -p fake-cuda
    PROFILE=release ops/dev/run --script bench/gpu/value_cost.py [ROUNDS [MIB_PER_PART]]

The server has no NVMe tier, and the driver of tests/fake-cuda drops the GPU's copies. Both would add to either figure.
"""

import ctypes
import mmap
import os
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import kvkeep
from testbed import Kvkeepd, program, sizes

PROMPT_BYTES = 256 << 20
"""More than the caches of one core hold."""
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


def compare(server: Kvkeepd, path: str, parts: list[Any], part_bytes: int, rounds: int) -> None:
    groups = [kvkeep.Group(16, part_bytes)]
    layout = kvkeep.KvLayout("m", groups, dtype="bf16", memory_layout="l", hash_algorithm="h", tokens_per_block=16)
    client = kvkeep.Client(server.endpoint, liveness_timeout=30, transport="port" if path == "TCP" else "fastest")
    plain: list[float] = []
    checked: list[float] = []
    turns = [(plain, None), (checked, kvkeep.ValueLayout([(0, part_bytes, "bfloat16")]))]
    with client.namespace("cost", layout, "weights") as ns:
        assert ns.ready(30)
        for _ in range(WARM_ROUNDS + rounds):
            turns.reverse()
            for costs, values in turns:
                keys = [os.urandom(32) for _ in parts]
                with measured(server, costs, len(parts) * part_bytes):
                    assert ns.put_from(keys, parts, values=values, call=kvkeep.Call(deadline=60)).all_kept
                ns.remove(keys)
    del plain[:WARM_ROUNDS], checked[:WARM_ROUNDS]
    low, middle, high = statistics.quantiles(ours / theirs - 1 for ours, theirs in zip(checked, plain, strict=True))
    seconds = f"{statistics.median(plain):10.4f} {statistics.median(checked):13.4f}"
    print(f"{path:15} {seconds} {middle:+7.1%}  {low:+.1%} to {high:+.1%}")


def main() -> None:
    rounds = int(sys.argv[1]) if sys.argv[1:] else 21
    part_bytes = (int(sys.argv[2]) if sys.argv[2:] else 2) << 20
    starts = range(0, PROMPT_BYTES - part_bytes + 1, part_bytes)
    finite = os.urandom(part_bytes).translate(bytes(byte & 0xBF for byte in range(256)))
    shared = kvkeep.Region(PROMPT_BYTES)
    private = memoryview(bytearray(PROMPT_BYTES))
    for at in starts:
        memoryview(shared)[at : at + part_bytes] = private[at : at + part_bytes] = finite

    driver = ctypes.CDLL(str(program("kvkeepd").with_name("libfake_cuda.so")), mode=ctypes.RTLD_GLOBAL)
    memory = mmap.mmap(-1, PROMPT_BYTES)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    driver.fake_cuda_adopt(ctypes.c_size_t(address), ctypes.c_size_t(PROMPT_BYTES))
    gpu = kvkeep.Gpu()
    on_gpu = gpu.region(address, PROMPT_BYTES)
    driver.fake_cuda_discard(1)

    paths: dict[str, list[Any]] = {
        "shared memory": [shared.slice(at, part_bytes) for at in starts],
        "private memory": [private[at : at + part_bytes] for at in starts],
        "TCP": [shared.slice(at, part_bytes) for at in starts],
        "GPU": [on_gpu.slice(at, part_bytes) for at in starts],
    }
    print("path            plain s/GB  checked s/GB    more  quartiles")
    with Kvkeepd("--listen", "127.0.0.1:0", *sizes("1GiB", None)).start_or_close() as server:
        gpu.pin(kvkeep.Client(server.endpoint, liveness_timeout=30))
        for path, parts in paths.items():
            compare(server, path, parts, part_bytes, rounds)
    print(
        f"{gpu.direct_bytes / (2 * (WARM_ROUNDS + rounds) * len(starts) * part_bytes):.0%} of the GPU's copies were direct"
    )


if __name__ == "__main__":
    main()
