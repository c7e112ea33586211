"""The memory of an engine's calls."""

import kvkeep
from sdk.memories import allocate
from testbed.sequences import Violation

FILLING = b"\xa5"


class Buffers:
    """Between two calls, the memory is full of a filling. So it shows if a call writes to it after its end, and a put that reads it
    after its end stores wrong bytes, which its readers find."""

    def __init__(self, kind: str, size: int, part_bytes: int, gpu: kvkeep.Gpu | None) -> None:
        self._view, self._slice = allocate(kind, size, gpu)
        self._part_bytes = part_bytes
        self._used = size
        self.clear()

    def take(self, parts: int) -> list[kvkeep.MemorySlice]:
        self._used = parts * self._part_bytes
        self.check(self._used)
        return [self._slice(part * self._part_bytes, self._part_bytes) for part in range(parts)]

    def part(self, index: int) -> memoryview:
        return self._view[index * self._part_bytes : (index + 1) * self._part_bytes]

    def clear(self) -> None:
        self._view[: self._used] = FILLING * self._used

    def check(self, size: int | None = None) -> None:
        found = bytes(self._view[:size])
        if found != FILLING * len(found):
            raise Violation("wrong byte", "memory has changed after its call had ended")
