"""Decides whether blocks on the server's disk are worth waiting for. It has no clock and does no I/O.

The engines of a host share one disk. Each lookup reports how long the reads that are already waiting will take, and an
engine computes a hit if reading it would take longer than computing it behind the engine's own queue of prefills.
The disk then stays busy with a short queue, and the GPUs add to its throughput instead of idling.

This does not oscillate, because each decision adds one request to one of the two queues, and counts at once: an engine
adds its own reads to the last report. An old report counts as if the disk had worked it off, so it can keep no engine
from reading, which brings a new one.
"""

from __future__ import annotations

import math

_OWN_READS_WEIGHT = 0.5
"""Waiting for the disk delays only the request itself, whereas computing also delays the engine's other requests. The
reads of other engines count in full all the same: they keep the disk busy, so that a longer queue would gain nothing."""


class DiskQueue:
    """The server's queue of reads as this engine knows it. Times are seconds."""

    def __init__(self) -> None:
        self._reported_at = -math.inf
        self._free_at = -math.inf
        self._alone_free_at = -math.inf
        """When the disk would be free if only this engine used it."""
        self._unreported: list[tuple[float, float]] = []
        """The beginning and the duration of each read that the last report cannot include."""

    def report(self, asked_at: float, wait: float) -> None:
        """Takes the result of a lookup."""
        if asked_at < self._reported_at:
            return
        self._reported_at = asked_at
        self._free_at = asked_at + wait
        self._unreported = [read for read in self._unreported if read[0] > asked_at]
        for began, seconds in self._unreported:
            self._free_at = max(self._free_at, began) + seconds

    def add(self, now: float, seconds: float) -> None:
        """Notes that this engine begins a read."""
        self._unreported.append((now, seconds))
        self._free_at = max(self._free_at, now) + seconds
        self._alone_free_at = max(self._alone_free_at, now) + seconds

    def wait(self, now: float) -> float:
        """Returns the time after which the disk would begin another read."""
        return max(0.0, self._free_at - now)

    def wait_for_others(self, now: float) -> float:
        """Returns the part of the wait that this engine's own reads do not explain."""
        return max(0.0, self._free_at - max(now, self._alone_free_at))

    def is_worth_waiting(self, now: float, reading: float, computing: float, prefills: float, is_alone: bool) -> bool:
        """`prefills`: the time for the prompts that the engine has begun. `is_alone`: it has no other request."""
        others = self.wait_for_others(now)
        own = self.wait(now) - others
        weight = 1 if is_alone else _OWN_READS_WEIGHT
        return others + weight * (own + reading) <= prefills + computing
