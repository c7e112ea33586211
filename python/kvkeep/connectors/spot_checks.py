"""Detects mismatched KV cache in engines that cannot compute a test prompt (the probe) before they share blocks.

When such an engine saves blocks that are stored already, the stored ones are fetched and compared with them
(docs/concepts/identity.md). This notices a fault only after the fact.
"""

from __future__ import annotations

import ctypes
import logging
import threading
import time
from collections.abc import Sequence
from typing import NamedTuple

import torch

import kvkeep

from .comparison import MAX_BANDS, PROBE_TOKENS, Comparison, Sketch

MAX_BYTES = 128 << 20
"""The most that one comparison fetches. Larger blocks are not compared."""
_BURST, _EVERY = 8, 10.0
"""After this many comparisons, there is one in this many seconds."""
_MAX_VALUES = 1 << 14
"""Values per band and block. A sample is enough, because the faults in question affect whole layers."""


class Values(NamedTuple):
    """The contents of the blocks of a namespace: values of one type, without padding."""

    dtype: torch.dtype
    tolerance: float
    tokens: int
    """Tokens per block."""
    rows: int = 1
    """A block consists of this many rows, each of which runs through all layers."""
    may_have_gaps: bool = False
    """The engine can save zeros for tokens that it no longer needs."""


class Block(NamedTuple):
    """The part of one rank in the engine's memory."""

    key: bytes
    rank: int
    pieces: Sequence[tuple[int, int]]
    """Addresses and sizes."""


class SpotChecks:
    """The comparisons of one engine with one namespace. Thread safe."""

    def __init__(self, values: Values, log: logging.Logger):
        self._values = values
        self._comparison = Comparison(values.tolerance, log)
        self._busy = threading.Lock()
        self._next = 0.0
        self.blocks_needed = -(-PROBE_TOKENS // values.tokens)
        """Single tokens differ too much, for example if rounding selects another expert."""
        self.comparisons = 0

    @property
    def mismatches(self) -> int:
        return self._comparison.mismatches

    def compare(self, namespace: kvkeep.Namespace, blocks: Sequence[Block], call: kvkeep.Call) -> None:
        """Compares blocks whose save has found them stored, unless that was done too often. Raises kvkeep.Error."""
        sizes = [sum(size for _, size in block.pieces) for block in blocks]
        if len(blocks) < self.blocks_needed or sum(sizes) > MAX_BYTES or not self._busy.acquire(blocking=False):
            return
        try:
            now = time.monotonic()
            if self.mismatches or now < self._next:
                return
            self._next = max(self._next, now - (_BURST - 1) * _EVERY) + _EVERY
            # The server cannot reach this memory, so a load that fails never writes to it later.
            buffers = [bytearray(size) for size in sizes]
            keys = [block.key for block in blocks]
            parts = [[(0, block.rank)] for block in blocks]
            got = namespace.get_into(keys, buffers, parts=parts, call=call.uncounted())
            if any(status != kvkeep.HIT for status in got.statuses) or list(got.lengths) != sizes:
                return
            computed = self._bands([_memory_of(block) for block in blocks])
            stored = self._bands([torch.frombuffer(buffer, dtype=torch.uint8) for buffer in buffers])
            if self._values.may_have_gaps:
                both = [(mine != 0) & (theirs != 0) for mine, theirs in zip(computed, stored, strict=True)]
                computed, stored = ([b * m for b, m in zip(bands, both, strict=True)] for bands in (computed, stored))
            self.comparisons += 1
            self._comparison.with_stored(namespace, Sketch.of(computed), Sketch.of(stored), "a block that it computed")
        finally:
            self._busy.release()

    def compare_probe(self, namespace: kvkeep.Namespace, block: Block, call: kvkeep.Call) -> None:
        """Compares the block of a fixed prompt with that of the namespace's first engine. Raises kvkeep.Error."""
        with self._busy:
            if not self.mismatches:
                computed = Sketch.of(self._bands([_memory_of(block)]))
                self._comparison.with_probe(namespace, computed, call, note=f"block probe 1, rank {block.rank}")
            self.comparisons += 1

    def _bands(self, blocks: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Returns a sample of the values of all blocks, in groups of layers."""
        samples = []
        for block in blocks:
            bands = block.view(self._values.dtype).view(self._values.rows, -1).chunk(MAX_BANDS, dim=1)
            # An odd step visits all positions within a head.
            samples.append([band[:, :: band.numel() // _MAX_VALUES | 1].float().flatten() for band in bands])
        return [torch.cat(band) for band in zip(*samples, strict=True)]


def _memory_of(block: Block) -> torch.Tensor:
    areas = [(ctypes.c_char * size).from_address(address) for address, size in block.pieces]
    pieces = [torch.frombuffer(area, dtype=torch.uint8) for area in areas]
    return pieces[0] if len(pieces) == 1 else torch.cat(pieces)
