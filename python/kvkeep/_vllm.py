"""vLLM's command line, which starts again without KVKeep if the engine does not start with it.

vLLM refuses connectors in its configuration, its scheduler, its executors and several models, and each release adds
cases. Most of them reach this process only as "Engine core initialization failed", so only a second start can tell.
"""

import contextlib
import importlib.metadata
import json
import multiprocessing
import os
import signal
import sys
import traceback
from collections.abc import Mapping, Sequence
from typing import NamedTuple, NoReturn

WITHOUT_CACHE = "kvkeep: this engine runs without external cache:"
_VARIABLE = "_KVKEEP_SECOND_START"
_STARTING = {"parse_args", "create_engine_config", "from_vllm_config", "wait_for_engine_startup"}
"""Functions of vLLM that return before it serves. An error anywhere else ends the process as usual."""
_USAGE_ERROR = 2
_STOP_SECONDS = 30


class SecondStart(NamedTuple):
    """The command as the user gave it."""

    arguments: Sequence[str]
    environment: Mapping[str, str]
    """The user's values of the variables that were changed for the connector."""
    keeper: int | None
    """The child process that keeps a private server running."""


def become(arguments: Sequence[str], environment: Mapping[str, str], second: SecondStart | None = None) -> NoReturn:
    """Replaces this process with `vllm serve`."""
    sys.stdout.flush()
    command = [sys.executable, "-P", "-m", "kvkeep._vllm", "serve", *arguments]
    os.execve(sys.executable, command, {**environment, _VARIABLE: json.dumps(second)})


def _main() -> None:
    second = json.loads(os.environ.pop(_VARIABLE, "null"))
    # vLLM changes its own environment.
    environment = dict(os.environ)
    sys.argv[0] = "vllm"
    usual = importlib.metadata.EntryPoint("vllm", "vllm.entrypoints.cli.main:main", "console_scripts")
    script = next(iter(importlib.metadata.entry_points(group=usual.group, name=usual.name)), usual)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        # asyncio replaces the default handler and defers Ctrl-C, so an interrupted start would look like a failed one.
        signal.signal(signal.SIGINT, lambda *given: signal.default_int_handler(*given))
    try:
        sys.exit(script.load()())
    except (Exception, SystemExit) as e:
        if second is None or not _is_failed_start(e):
            raise
        if isinstance(e, Exception):
            traceback.print_exc()
    print(WITHOUT_CACHE, "vLLM did not start with KVKeep, for the reason above. Starting it again without KVKeep")
    _start_again(SecondStart(*second), environment)


def _is_failed_start(error: BaseException) -> bool:
    if isinstance(error, SystemExit) and error.code != _USAGE_ERROR:
        return False
    return any(frame.f_code.co_name in _STARTING for frame, _ in traceback.walk_tb(error.__traceback__))


def _start_again(second: SecondStart, environment: dict[str, str]) -> NoReturn:
    # They could still hold the GPU's memory.
    for child in multiprocessing.active_children():
        child.terminate()
        child.join(_STOP_SECONDS)
        child.kill()
    if second.keeper is not None:
        with contextlib.suppress(OSError):
            os.kill(second.keeper, signal.SIGKILL)
            os.waitpid(second.keeper, 0)
    become(second.arguments, {**environment, **second.environment})


if __name__ == "__main__":
    _main()
