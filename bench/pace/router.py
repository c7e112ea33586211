"""Chooses the engine of each request."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence

ROUTERS = {"cache-aware": 1.25, "sticky": 2.0, "least-loaded": 0.0}
"""The multiple of the mean load up to which each router prefers an engine that has seen the prompt."""
_MIN_MATCH = 0.25
"""The share of a prompt that an engine must have seen. Otherwise a common system prompt would keep one engine idle."""


class Router:
    def __init__(self, name: str) -> None:
        self._tolerance = ROUTERS[name]
        self._seen_by: dict[int, set[int]] = defaultdict(set)
        self._turn = 0

    def choose(self, chunks: Sequence[int], loads: Sequence[int]) -> int:
        """`loads`: the unfinished requests of each engine."""
        limit = math.ceil(self._tolerance * (sum(loads) + 1) / len(loads))
        free = {engine for engine, load in enumerate(loads) if load < limit}
        best = set(range(len(loads)))
        for matched, chunk in enumerate(chunks, 1):
            if not (knowing := self._seen_by[chunk] & free):
                break
            if matched >= _MIN_MATCH * len(chunks):
                best = knowing
        self._turn += 1
        chosen = min(best, key=lambda engine: (loads[engine], (engine - self._turn) % len(loads)))
        for chunk in chunks:
            self._seen_by[chunk].add(chosen)
        return chosen
