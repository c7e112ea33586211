"""The blocks that vLLM has computed while they could not be shared, such as during the hashing of the weights.

Since 0.5.7, LMCache takes whatever vLLM's own cache has for stored. A request that continues such blocks therefore asks for
a lookup of its whole prompt, after which LMCache stores the missing chunks from vLLM's memory.
"""

from __future__ import annotations

from collections.abc import Collection

_GENERATION = 1 << 17
"""Hashes in each of the two generations. Those that no request has repeated for that long are forgotten."""


class UnsharedBlocks:
    """vLLM's hashes of these blocks. Used by the scheduler's thread only."""

    def __init__(self) -> None:
        self._newer: set[bytes] = set()
        self._older: set[bytes] = set()

    def add(self, hashes: Collection[bytes]) -> None:
        if len(self._newer) >= _GENERATION:
            self._older = self._newer
            self._newer = set()
        self._newer.update(hashes)

    def has_any(self, hashes: Collection[bytes]) -> bool:
        return any(known and not known.isdisjoint(hashes) for known in (self._newer, self._older))

    def remove(self, hashes: Collection[bytes]) -> None:
        self._newer.difference_update(hashes)
        self._older.difference_update(hashes)
