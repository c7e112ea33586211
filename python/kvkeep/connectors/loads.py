"""Decides how much of a stored prefix to load, from the loads that this engine has seen. It has no clock and does no I/O.

The connector measures how long its loads from each tier occupy the slowest rank, and how long tokens take to
compute at each position, unless you set `prefill_us_per_token`. It computes a hit if loading would end more than a
step later (`recomputed_by_advice`). A busy engine prefers to wait for other loads, because computing delays every
running request. With only full attention, it can also load up to the first block on a slow tier. A tier counts as
fast until it has been measured, and a slow one gets another trial after 30 s. Unless `max_load_seconds` is set, a
load that has taken 10 s and twice the time of computing ends with what it has.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import accumulate, dropwhile

_TIERS = range(6)
"""The codes in `CachedPrefix.tiers`, from the fastest tier on."""
_SAMPLES = 8
_MIN_MEASURED = 0.25
"""Seconds of loading after which a tier's speed is believed. Shorter loads mostly measure latency."""
_FRESH = 30.0
"""Seconds after which a tier that seems slow gets another trial, because computing would never correct the estimate."""
_OVERTAKEN = 4
"""The SDK lets a load pass those that are this many times as long."""
_IDLE_STEP = 0.005
_MIN_PATIENCE = 10.0
"""Seconds before which no load is cut short."""
_ASSUMED_PER_TOKEN = 0.001
"""Seconds to compute a token, for cutting loads short while the engine has computed nothing."""


@dataclass(slots=True)
class _TierSpeed:
    samples: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=_SAMPLES))
    """Seconds for each block, and blocks."""
    measured_at: float = 0.0
    per_block: float = 0.0
    """The seconds of the median block, so that a single stall does not count. 0: unknown."""

    def record(self, seconds: float, blocks: int, now: float) -> None:
        if self.per_block and max(seconds, self.per_block * blocks) < _MIN_MEASURED / _SAMPLES:
            return
        if self.samples and now - self.measured_at > _FRESH:
            # The old loads together weigh as much as this one, so that a trial decides if it is faster.
            self.samples = deque([(self._median(), blocks)], maxlen=_SAMPLES)
        self.samples.append((seconds / blocks, blocks))
        is_known = len(self.samples) > 1 and sum(each * n for each, n in self.samples) >= _MIN_MEASURED
        self.measured_at, self.per_block = now, self._median() if is_known else 0.0

    def _median(self) -> float:
        rest = sum(blocks for _, blocks in self.samples) / 2
        return next(seconds for seconds, blocks in sorted(self.samples) if (rest := rest - blocks) <= 0)


@dataclass(slots=True)
class _Running:
    first_key: bytes
    first: int
    tiers: bytes
    expected: float
    worth: float
    """Seconds to compute its blocks."""
    cut_at: float
    seconds: float = 0.0
    """How long it has occupied the slowest worker."""
    is_cut: bool = False


class Loads:
    """The running loads, and the speed of each tier with all ranks. Positions are blocks, and times are seconds."""

    def __init__(self, tokens_per_block: int, compute_seconds: Callable[[int, int], float | None], may_split: bool):
        """`compute_seconds`: for the tokens between two positions. `may_split`: every beginning of a prefix is usable."""
        self._block = tokens_per_block
        self._compute_seconds = compute_seconds
        self.may_split = may_split
        self._speeds = [_TierSpeed() for _ in _TIERS]
        self._running: dict[str, _Running] = {}
        self._step = _IDLE_STEP
        self._step_began = math.inf
        self._progress = 0.0
        self._requests = 0

    def choose(self, first: int, tiers: bytes, now: float) -> int:
        """Returns how many of the stored blocks from `first` on to load. `tiers` has the tier of each."""
        count = len(tiers)
        fastest = self._computing(first, first + len(tiers))
        if fastest is None or not self._loading(tiers):
            return count
        ahead = dropwhile(lambda load: len(load.tiers) > _OVERTAKEN * count, reversed(self._running.values()))
        queue = max(0.0, sum(load.expected for load in ahead) - (now - self._progress))
        # Waiting delays only this request, whereas computing delays the running ones and those whose loads end meanwhile.
        ending = sum(end < fastest for end in accumulate(load.expected for load in self._running.values()))
        queue /= 1 + self._requests + ending
        ends = {count, *(tiers.find(tier) for tier in _TIERS if self.may_split)}
        best = 0
        for end in sorted(ends - {-1, 0}):
            # A load ends with a step. One step is not held against it, because computing would delay all other requests.
            steps = max(0, math.ceil((queue + self._loading(tiers[:end])) / self._step) - 1)
            seconds = steps * self._step + (self._computing(first + end, first + count) or 0.0)
            if seconds <= fastest:
                best = end
                fastest = seconds
        return best if self._running else self._with_trial(best, tiers, now)

    def _with_trial(self, chosen: int, tiers: bytes, now: float) -> int:
        for tier, speed in enumerate(self._speeds):
            if speed.per_block and now - speed.measured_at > _FRESH and (at := tiers.find(tier, chosen)) >= 0:
                enough = at + math.ceil(_MIN_MEASURED / speed.per_block)
                return min(enough, len(tiers)) if self.may_split else len(tiers)
        return chosen

    def is_loading(self, first_key: bytes) -> bool:
        return any(load.first_key == first_key for load in self._running.values())

    def begin(self, request_id: str, first_key: bytes, first: int, tiers: bytes, now: float, may_cut: bool) -> None:
        if not self._running:
            self._progress = now
        worth = self._computing(first, first + len(tiers)) or len(tiers) * self._block * _ASSUMED_PER_TOKEN
        patience = max(_MIN_PATIENCE, 2 * (worth + sum(load.worth for load in self._running.values())))
        cut_at = now + patience if may_cut else math.inf
        self._running[request_id] = _Running(first_key, first, tiers, self._loading(tiers), worth, cut_at)

    def after_step(self, requests: int, now: float) -> list[str]:
        """`requests`: those in the step. Returns the loads that should end here, because computing is far faster."""
        self._step = max(_IDLE_STEP, now - self._step_began) if requests else _IDLE_STEP
        self._requests = requests
        self._step_began = now if requests else math.inf
        late = {name: load for name, load in self._running.items() if now > load.cut_at and not load.is_cut}
        for load in late.values():
            load.is_cut = True
        return list(late)

    def report(self, request_id: str, seconds: float) -> None:
        """Takes the time of one worker."""
        if (load := self._running.get(request_id)) is not None:
            load.seconds = max(load.seconds, seconds)

    def end(self, request_id: str, valid: int, now: float) -> bool:
        """`valid`: the blocks that the request has. Returns whether a load of this connector has fallen short."""
        if (load := self._running.pop(request_id, None)) is None:
            return False
        self._progress = now
        arrived = load.tiers[: max(0, valid - load.first)]
        is_short = len(arrived) < len(load.tiers)
        if (tiers := arrived or load.tiers) and (not is_short or (load.is_cut and load.seconds)):
            slowest = next((tier for tier in reversed(_TIERS) if tier in tiers), 0)
            faster = self._loading(tiers.replace(bytes([slowest]), b""))
            self._speeds[slowest].record(max(0.0, load.seconds - faster), tiers.count(slowest) or 1, now)
        return is_short

    def _loading(self, tiers: bytes) -> float:
        return sum(speed.per_block * tiers.count(tier) for tier, speed in enumerate(self._speeds) if speed.per_block)

    def _computing(self, first: int, end: int) -> float | None:
        return self._compute_seconds(first * self._block, end * self._block)
