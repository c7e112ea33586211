"""What the process of a step gets from the command, and how it reports back."""

import contextlib
import functools
import json
import os
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, TypeVar

Result = Literal["ok", "failed", "skipped"]
T = TypeVar("T")

VARIABLE = "_KVKEEP_CHECK_JOB"
TEST_DRIVER = os.environ.get("KVKEEP_TEST_CUDA")
"""The path of tests/fake-cuda, if that simulates the GPUs. The steps then use little data, and times mean nothing."""
MIB = 1 << 20
GIB = 1 << 30


class CheckError(Exception):
    """A trial has failed. The message says why."""


class Skipped(Exception):
    """A trial cannot run here. The message says what it lacks."""


@dataclass(frozen=True)
class Job:
    step: str
    records: str
    """The file for trials and figures, with a JSON object in each line."""
    logs: str
    """The folder for files that belong into the archive."""
    disk: str
    memory: str
    """Like `disk`, a folder that is removed after the step."""
    arguments: list[str] = field(default_factory=list)


@functools.cache
def job() -> Job:
    return Job(**json.loads(os.environ[VARIABLE]))


def scaled(real: T, simulated: T) -> T:
    return simulated if TEST_DRIVER else real


def log_file(name: str) -> Path:
    return Path(job().logs, f"{job().step}-{name}")


def _append(record: dict[str, object]) -> None:
    line = json.dumps(record)
    print(line, flush=True)
    with open(job().records, "a") as file:
        file.write(line + "\n")


def record(name: str, result: Result, reason: str | None = None) -> None:
    _append({"trial": name, "result": result, "reason": reason})


def row(table: str, **values: object) -> None:
    _append({"table": table, "values": {name.replace("_", " "): value for name, value in values.items()}})


@contextlib.contextmanager
def trial(name: str) -> Iterator[None]:
    """Records how the block has ended, and lets the step continue."""
    try:
        yield
    except Skipped as e:
        record(name, "skipped", str(e))
    except Exception as e:  # noqa: BLE001 (whatever it is, the report must show it)
        traceback.print_exc()
        record(name, "failed", str(e) if isinstance(e, CheckError) else f"{type(e).__name__}: {e}")
    else:
        record(name, "ok")


def wait_until(is_true: Callable[[], object], what: str, seconds: float = 120, every: float = 0.02) -> None:
    until = time.monotonic() + seconds
    while not is_true():
        if time.monotonic() > until:
            raise CheckError(f"waited {seconds:.0f} s in vain until {what}")
        time.sleep(every)


def speed(bytes_per_second: float) -> str:
    return f"{bytes_per_second / 1e9:.1f} GB/s"


def milliseconds(seconds: float) -> str:
    return f"{1e3 * seconds:.1f} ms"
