"""The kinds of memory that the SDK accepts, each with a record of the bytes that it must contain."""

import ctypes
import functools
import os
import random

import kvkeep
from testbed import program
from testbed.sequences import Violation

BLOCKS = 4
PERIOD = 1021
HOST_KINDS = ["region", "region", "file", "heap"]
"""The server maps a region, uses system calls for a file, and cannot access the heap."""

_adopted = []
"""The emulated driver never forgets an address, so its memory must not be freed."""


def noise(draw: random.Random, size: int) -> bytes:
    """Repeats random bytes, which is much cheaper than drawing all. Their number is a prime, so no two pages are equal."""
    return (draw.randbytes(PERIOD) * (size // PERIOD + 1))[:size]


@functools.cache
def _driver():
    return ctypes.CDLL(str(program("kvkeepd").with_name("libfake_cuda.so")), mode=ctypes.RTLD_GLOBAL)


def open_gpu(block_bytes: int) -> kvkeep.Gpu:
    _driver()
    # In release 0.5.0, abandoned saves keep their chunks until the next load, so there must be enough of them.
    return kvkeep.Gpu(0, staging_bytes=32 * block_bytes, chunk_bytes=2 * block_bytes)


def allocate(kind: str, size: int, gpu: kvkeep.Gpu | None):
    """Returns a view of new memory, and the function that makes its slices."""
    if kind == "heap":
        heap = bytearray(size)
        return memoryview(heap), functools.partial(kvkeep.MemorySlice, heap)
    if kind == "gpu":
        tensor = ctypes.create_string_buffer(size)
        _adopted.append(tensor)
        _driver().fake_cuda_adopt(tensor, ctypes.c_size_t(size))
        return memoryview(tensor).cast("B"), gpu.region(ctypes.addressof(tensor), size).slice
    if kind == "file":
        with open(os.memfd_create("unsealed"), "wb") as file:
            os.posix_fallocate(file.fileno(), 0, size)
            region = kvkeep.Region.from_fd(file.fileno())
    else:
        region = kvkeep.Region(size)
    return memoryview(region), region.slice


class Memory:
    """All blocks of a layer come before the next layer, so a block of several layers has several pieces."""

    def __init__(self, kind: str, block_bytes: int, gpu: kvkeep.Gpu | None, draw: random.Random) -> None:
        self.kind = kind
        self._layers = draw.choice([1, 2])
        self._row = block_bytes // self._layers
        self._expected = bytearray(noise(draw, BLOCKS * block_bytes))
        self._view, self._slice = allocate(kind, len(self._expected), gpu)
        self._view[:] = self._expected

    def buffer(self, block: int) -> kvkeep.MemorySlice:
        return self._slice(block * self._row, self._row, stride=BLOCKS * self._row, count=self._layers)

    def write(self, block: int, content: bytes) -> None:
        self._copy(self._view, block, content)
        self.expect(block, content)

    def expect(self, block: int, content: bytes) -> None:
        self._copy(self._expected, block, content)

    def check(self) -> None:
        if self._expected != self._view:
            first = next(at for at, byte in enumerate(self._view) if byte != self._expected[at])
            raise Violation("wrong byte", f"block {first // self._row % BLOCKS} of a {self.kind} has changed")

    def _copy(self, target, block: int, content: bytes) -> None:
        for layer in range(self._layers):
            at = (layer * BLOCKS + block) * self._row
            target[at : at + self._row] = content[layer * self._row : (layer + 1) * self._row]
