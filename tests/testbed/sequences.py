"""Runs a random sequence against an engine with KVKeep and one without, and shrinks it if they differ."""

from __future__ import annotations

import os
import pprint
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

Setting = TypeVar("Setting")
Step = TypeVar("Step")
Item = TypeVar("Item")


class Violation(AssertionError):
    """A broken guarantee. While a sequence is shrunk, only violations of the same `rule` count."""

    def __init__(self, rule: str, details: str):
        super().__init__(f"{rule}: {details}")
        self.rule = rule


def shrink(items: Sequence[Item], fails: Callable[[list[Item]], bool]) -> list[Item]:
    """Removes ever shorter runs of items, until none can be removed without ending the failure."""
    kept = list(items)
    length = max(1, len(items) // 2)
    while True:
        before = end = len(kept)
        while end > 0:
            start = max(0, end - length)
            if fails(fewer := kept[:start] + kept[end:]):
                kept = fewer
            end = start
        if length == 1 and len(kept) == before:
            return kept
        length = max(1, length // 2)


def check(
    seed: int, settings: Sequence[Setting], steps: Sequence[Step], run: Callable[[list[Setting], list[Step]], object]
) -> None:
    """Raises the violation of the shortest case that it finds within KVKEEP_SHRINK_SECONDS.

    `run` must accept any subset of the settings and of the steps, and begin with empty caches.
    """
    try:
        run(list(settings), list(steps))
        return
    except Violation as first:
        found = first
    deadline = time.monotonic() + float(os.environ.get("KVKEEP_SHRINK_SECONDS", "120"))

    def fails(settings: Sequence[Setting], steps: Sequence[Step]) -> bool:
        nonlocal found
        try:
            if time.monotonic() < deadline:
                run(list(settings), list(steps))
        except Violation as violation:
            if violation.rule == found.rule:
                found = violation
                return True
        return False

    steps = shrink(steps, lambda fewer: fails(settings, fewer))
    settings = shrink(settings, lambda fewer: fails(fewer, steps))
    case = pprint.pformat({"settings": settings, "steps": steps}, width=140, compact=True)
    found.add_note(f"KVKEEP_SEED={seed} KVKEEP_ROUNDS=1 repeats it. It also fails with\n{case}")
    raise found
