"""Runs work with a model on threads of its own, so that the process can still fork afterwards."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

_MAX_THREADS = 16
_NAME = "kvkeep-model"
"""The kernel passes it on to the threads that these start, such as those of OpenMP."""
_EXIT_SECONDS = 3.0
"""How long after the work a fork may wait for those threads. Some libraries keep theirs for ever."""
_POLL = 0.002
_Result = TypeVar("_Result")
_joined_at = -math.inf


def on_new_threads(work: Callable[[Any], _Result], values: Sequence[object]) -> list[_Result]:
    """Returns the result for each value. The caller's thread stays free of OpenMP, which would hang a forked child.

    An executor would refuse the work once the main thread has returned.
    """
    global _joined_at
    waiting = enumerate(values)
    results: dict[int, _Result] = {}
    errors: list[BaseException] = []

    def run() -> None:
        with contextlib.suppress(OSError):
            Path("/proc/thread-self/comm").write_text(_NAME)
        try:
            for n, value in waiting:
                results[n] = work(value)
        except BaseException as e:  # noqa: BLE001  (the caller raises it)
            errors.append(e)

    count = min(_MAX_THREADS, len(os.sched_getaffinity(0)), len(values))
    threads = [threading.Thread(target=run, name=_NAME, daemon=True) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    _joined_at = time.monotonic()
    if errors:
        raise errors[0]
    return [results[n] for n in range(len(values))]


def _has_threads() -> bool:
    for task in Path("/proc/self/task").glob("*"):
        with contextlib.suppress(OSError):
            if (task / "comm").read_bytes().strip() == _NAME.encode():
                return True
    return False


def _wait_for_exits() -> None:
    """`join` returns before native libraries have freed what they keep for a thread. A child would inherit the locks
    that they hold meanwhile, and hang in its first large product of matrices."""
    while time.monotonic() < _joined_at + _EXIT_SECONDS and _has_threads():
        time.sleep(_POLL)


os.register_at_fork(before=_wait_for_exits)
