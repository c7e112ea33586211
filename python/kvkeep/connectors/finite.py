"""Keeps NaN and infinity out of the store, so that a restart still cures a passing fault of an engine.

A connector only says where its parts have floating-point values. They are checked with the checksums, before a part
becomes visible. Later blocks and other ranks need no special treatment: a hit ends before the first incomplete block,
and whatever was computed from a NaN contains one itself.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterable
from typing import NamedTuple

import torch

import kvkeep

_TYPES = (
    "float64",
    "float32",
    "float16",
    "bfloat16",
    "float8_e4m3fn",
    "float8_e5m2",
    "float8_e4m3fnuz",
    "float8_e5m2fnuz",
)
_NAMES = {getattr(torch, name): name for name in _TYPES}
_MAX_RUNS = 4096
_WARN_EVERY = 60.0


class Run(NamedTuple):
    """Consecutive values in a part."""

    offset: int
    bytes: int
    dtype: torch.dtype | None

    def moved(self, distance: int) -> Run:
        return self._replace(offset=self.offset + distance)


def value_layout(runs: Iterable[Run]) -> kvkeep.ValueLayout | None:
    """Leaves out the runs of other types than floating-point ones. None: nothing remains to be checked."""
    known = [(run.offset, run.bytes, _NAMES[run.dtype]) for run in runs if run.dtype in _NAMES]
    return kvkeep.ValueLayout(known[:_MAX_RUNS]) if known else None


class NotFiniteWarning:
    """Reports refused parts, at most once a minute."""

    def __init__(self, log: logging.Logger):
        self._log = log
        self._warned_at = -math.inf

    def after(self, stored: kvkeep.PutResult | None) -> bool:
        """Returns whether this put had values that are not finite."""
        if stored is None or not stored.not_finite:
            return False
        if time.monotonic() - self._warned_at >= _WARN_EVERY:
            self._warned_at = time.monotonic()
            self._log.warning(
                "kvkeep: the engine has computed a KV cache with NaN or infinity, so %d of %d parts were not stored. "
                "Its answer is probably wrong, and its own cache can spoil further ones until it is restarted",
                len(stored.not_finite),
                len(stored),
            )
        return True
