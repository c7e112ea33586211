"""Retries the blocks that a save has failed to store.

A hit ends at the first missing block, so one such hole makes the rest of its prefix useless. Holes are saved again
as long as vLLM's own cache still has them.
"""

from __future__ import annotations

import heapq
import operator
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from .messages import Save

PAUSES = (0.0, 0.2, 1.0, 4.0, 15.0, 60.0)
"""Seconds before each further attempt."""
_SOON = 0.25
"""An engine without requests keeps running steps for an attempt within this many seconds."""
_PER_STEP = 16

Contents = list[list[bytes | None]]
"""vLLM's hash of each block of a save, by lane. vLLM replaces it when it reuses the block or empties its cache."""


@dataclass(order=True, slots=True)
class _Hole:
    due: float
    save: Save = field(compare=False)
    contents: Contents = field(compare=False)
    attempts: int = field(compare=False)


class Holes:
    """Together they have at most twice as many blocks as the pool, which cannot hold more of them."""

    def __init__(self, blocks: list[Any]):
        """`blocks`: those of vLLM's pool."""
        self._blocks = blocks
        self._room = 2 * len(blocks)
        self._waiting: list[_Hole] = []

    def contents_of(self, save: Save) -> Contents:
        return [[self._blocks[block].block_hash if block >= 0 else b"" for block in ids] for ids in save.blocks.ids]

    def add(self, save: Save, contents: Contents, stored: int, attempts: int, now: float) -> None:
        """`contents`: as the save began. `attempts`: how many have failed."""
        if attempts <= len(PAUSES) and len(save.blocks) - stored <= self._room:
            rest = save.cut(stored, len(save.blocks))
            self._room -= len(rest.blocks)
            hole = _Hole(now + PAUSES[attempts - 1], rest, [lane[stored:] for lane in contents], attempts)
            heapq.heappush(self._waiting, hole)

    def is_due_soon(self, now: float) -> bool:
        return bool(self._waiting) and self._waiting[0].due < now + _SOON

    def take_due(self, now: float) -> Iterator[tuple[Save, int]]:
        """Yields saves with the number of their former attempts. Each ends before its first block that vLLM has reused."""
        for _ in range(_PER_STEP):
            if not self._waiting or self._waiting[0].due > now:
                return
            hole = heapq.heappop(self._waiting)
            self._room += len(hole.save.blocks)
            blocks = (zip(*lanes, strict=True) for lanes in (hole.contents, self.contents_of(hole.save)))
            intact = list(map(_is_unchanged, *blocks))
            # The end of a window can serve a hit without its first blocks.
            first = intact.index(True) if hole.save.is_checkpoint and any(intact) else 0
            if first < (end := [*intact, False].index(False, first)):
                yield hole.save.cut(first, end), hole.attempts


def _is_unchanged(before: tuple[bytes | None, ...], now: tuple[bytes | None, ...]) -> bool:
    # An equal hash is not enough: other weights could have computed the block again.
    return None not in before and all(map(operator.is_, before, now))
