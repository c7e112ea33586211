"""Refuses results from a busy machine. The servers' timers follow the real clock, and one engine's CPU time is charged."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

import psutil
from figures.results import BenchError

MAX_CORES = 0.2
"""What other programs may use on average during a case."""
_MIN_SECONDS = 1.0
"""Shorter cases count as this long, so that a single short command does not void them."""


def _cpu_of_others() -> dict[int, float]:
    """Returns the CPU seconds of each process that does not belong to this run, with those of its finished children."""
    own = {psutil.Process().pid, *(child.pid for child in psutil.Process().children(recursive=True))}
    used = {}
    for process in psutil.process_iter(["cpu_times", "cmdline"]):
        # Threads of the kernel have no command line. They also work for this run.
        if process.pid not in own and process.info["cmdline"] and (times := process.info["cpu_times"]):
            used[process.pid] = times.user + times.system + times.children_user + times.children_system
    return used


@contextlib.contextmanager
def on_idle_machine() -> Iterator[None]:
    """Raises an error at the end if other programs have used the processors meanwhile."""
    began = time.perf_counter()
    before = _cpu_of_others()
    yield
    used = sum(max(0, seconds - before.get(process, 0)) for process, seconds in _cpu_of_others().items())
    if (cores := used / max(_MIN_SECONDS, time.perf_counter() - began)) > MAX_CORES:
        raise BenchError(
            f"other programs have used {cores:.1f} cores, and more than {MAX_CORES} would change the results. Stop "
            "them and run this command again, or add --busy to get figures that are not published"
        )
