"""Measures how long the engine needs to compute a token of a prompt."""

from __future__ import annotations

import time

_MIN_TOKENS = 256
"""Smaller steps are not timed: most of their time does not depend on their tokens. `kvkeep status` quotes this."""
_KEPT = 0.7
"""The weight of the former steps in the estimate."""
_MAX_RUNNING = 64


class Speed:
    """With asynchronous scheduling, an engine builds a step while others are still running. Each timed step therefore
    has a number, which comes back with its result."""

    def __init__(self) -> None:
        self._running: dict[int, tuple[float, int, int | None]] = {}
        self._by_position: dict[int, float] = {}
        """Seconds for each token, by the number of bits of its position. Attention makes late tokens slower."""
        self._number = 0
        self._last_end = 0.0
        self._seconds = self._tokens = 0.0
        self.us_per_token: float | None = None
        """None until a step was timed. Any thread can read it."""

    def for_call(self, declared: int = 0) -> int:
        """Returns `compute_us_per_token` of a call: the measured time, or else the option `prefill_us_per_token`."""
        return declared if self.us_per_token is None else max(1, round(self.us_per_token))

    def seconds_between(self, first: int, end: int) -> float | None:
        """Returns the time to compute the tokens between two positions of a prompt. None: no prompt was timed."""
        if not self._by_position:
            return None
        seconds = 0.0
        for bits in range(first.bit_length(), end.bit_length() + 1):
            nearest = min((abs(known - bits), known) for known in self._by_position)[1]
            seconds += self._by_position[nearest] * (min(end, 1 << bits) - max(first, 1 << bits >> 1))
        return seconds

    def begin(self, tokens: int, position: int | None = None) -> int | None:
        """Returns the number of a step that was just built. None: it is not timed. `position`: that of its typical token."""
        if tokens < _MIN_TOKENS:
            return None
        self._number += 1
        self._running[self._number] = (time.monotonic(), tokens, position)
        self._running.pop(self._number - _MAX_RUNNING, None)
        return self._number

    def end(self, number: int | None) -> None:
        if number is None or (step := self._running.pop(number, None)) is None:
            return
        built, tokens, position = step
        now = time.monotonic()
        # The time of a small step before it counts, too: its result can be noticed long after it was computed.
        seconds = now - max(built, self._last_end)
        if position is not None:
            before = self._by_position.get(position.bit_length(), seconds / tokens)
            self._by_position[position.bit_length()] = _KEPT * before + (1 - _KEPT) * seconds / tokens
        self._seconds = _KEPT * self._seconds + seconds
        self._tokens = _KEPT * self._tokens + tokens
        self._last_end = now
        self.us_per_token = self._seconds * 1e6 / self._tokens
