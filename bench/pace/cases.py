"""Runs each case in a process of its own, forked from one that has imported vLLM."""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import gc
import importlib
import logging
import multiprocessing
import os
import pickle
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
CASE_SECONDS = 900
_PR_SET_CHILD_SUBREAPER = 36
OFFLINE = {
    **dict.fromkeys(("VLLM_NO_USAGE_STATS", "DO_NOT_TRACK", "HF_HUB_DISABLE_TELEMETRY", "HF_HUB_OFFLINE"), "1"),
    "LMCACHE_TRACK_USAGE": "false",
    "LMCACHE_DISABLE_BANNER": "1",
}


class CaseFailed(Exception):
    """Carries the traceback of a case."""


class Cases:
    def __init__(self, vllm: Path, bytecode: Path, jobs: int = 1, modules: Sequence[str] = ()) -> None:
        """`vllm`: the folder of its source. `bytecode`: where Python keeps what it compiles.

        `modules`: further ones, which are imported once for all cases.
        """
        arguments = (vllm, bytecode, modules)
        self._pool = ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn"), _import_vllm, arguments)

    def start(self, case: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        return self._pool.submit(_fork, partial(case, *args, **kwargs))

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)


def _import_vllm(source: Path, bytecode: Path, modules: Sequence[str]) -> None:
    os.environ.update(OFFLINE, VLLM_TARGET_DEVICE="cpu", OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")
    for level in ("VLLM_LOGGING_LEVEL", "LMCACHE_LOG_LEVEL"):
        os.environ.setdefault(level, "ERROR")
    logging.basicConfig(level=os.environ["VLLM_LOGGING_LEVEL"])
    sys.path.insert(0, str(source))
    sys.dont_write_bytecode = False
    sys.pycache_prefix = str(bytecode)
    gc.disable()
    importlib.import_module("pace.core").preload()
    for module in modules:
        importlib.import_module(module)
    # So that `_fork` still ends its case.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # It would print whole prompts before each traceback.
    logging.getLogger("vllm.logging_utils.dump_input").disabled = True
    gc.freeze()
    gc.enable()


def _reap(group: int) -> None:
    with contextlib.suppress(ChildProcessError):
        while True:
            os.waitpid(-group, 0)


def _fork(case: Callable[[], Any]) -> Any:
    # Otherwise init would inherit the case's server, whose CPU time would then look like that of another program.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    with tempfile.TemporaryDirectory(prefix="pace-", dir="/dev/shm") as folder:
        outcome = Path(folder, "outcome")
        if not (child := os.fork()):
            try:
                os.setpgid(0, 0)
                tempfile.tempdir = folder
                faulthandler.dump_traceback_later(CASE_SECONDS, exit=True)
                outcome.write_bytes(pickle.dumps(case()))
            except BaseException:
                outcome.write_bytes(pickle.dumps(CaseFailed(traceback.format_exc())))
                raise
            finally:
                sys.stdout.flush()
                os._exit(0)
        try:
            os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
        finally:
            # The group includes the case's server.
            os.killpg(child, signal.SIGKILL)
            code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            _reap(child)
        result = pickle.loads(outcome.read_bytes()) if outcome.exists() else CaseFailed(f"the case ended with {code}")
    if isinstance(result, CaseFailed):
        raise result
    return result
