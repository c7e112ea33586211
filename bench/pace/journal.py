"""Keeps the result of each case in a file, so that an interrupted run continues where it has stopped."""

from __future__ import annotations

import contextlib
import hashlib
import pickle
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

from .cases import Cases
from .other_load import on_idle_machine

T = TypeVar("T")


class Journal:
    def __init__(self, cases: Cases, folder: Path, jobs: int, needs_idle_machine: bool = False) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._cases = cases
        self._folder = folder
        self._guard = on_idle_machine if needs_idle_machine else contextlib.nullcontext
        self._threads = ThreadPoolExecutor(jobs)
        self._started: dict[Path, Future[Any]] = {}

    def start(self, name: str, case: Callable[..., T], *arguments: object) -> Future[T]:
        """Runs a case once for each name and arguments. A failure is not kept."""
        file = self._folder / hashlib.sha256(repr((name, arguments)).encode()).hexdigest()[:16]

        def run() -> Any:
            if not file.exists():
                began = time.monotonic()
                draft = file.with_suffix(".draft")
                with self._guard():
                    draft.write_bytes(pickle.dumps(self._cases.start(case, *arguments).result()))
                draft.replace(file)
                print(f"{time.monotonic() - began:4.0f} s  {name}", file=sys.stderr)
            return pickle.loads(file.read_bytes())

        if file not in self._started:
            self._started[file] = self._threads.submit(run)
        return self._started[file]

    def close(self) -> None:
        """Waits for the running cases, and starts no others."""
        self._threads.shutdown(cancel_futures=True)
        self._cases.close()
