"""vLLM's command line, which starts again without KVKeep if vLLM refuses the connector.

vLLM does that before it creates a connector, so the connector cannot step aside by itself. Any other failure ends this
process as it ends `vllm serve`, and a supervisor's next start has the cache again.
"""

import importlib.metadata
import json
import os
import signal
import sys
import traceback
from collections.abc import Mapping, Sequence
from typing import NamedTuple, NoReturn

from . import _refusals, _watcher

WITHOUT_CACHE = "kvkeep: this engine runs without external cache:"
_VARIABLE = "_KVKEEP_START"
_HAS_NO_CONNECTOR = "_KVKEEP_HAS_NO_CONNECTOR"
_STARTING = {"parse_args", "create_engine_config", "from_vllm_config", "wait_for_engine_startup"}
"""Functions of vLLM that return before it serves. An error anywhere else ends the process as usual."""
_USAGE_ERROR = 2


class SecondStart(NamedTuple):
    """The command as the user gave it."""

    arguments: Sequence[str]
    environment: Mapping[str, str]
    """The user's values of the variables that were changed for the connector."""


def become(
    arguments: Sequence[str],
    environment: Mapping[str, str],
    second: SecondStart | None = None,
    private_server: str | None = None,
) -> NoReturn:
    """Replaces this process with `vllm serve`. `private_server`: an endpoint that must run as long as vLLM does."""
    sys.stdout.flush()
    mark = _watcher.new_mark()
    watcher = _watcher.start(mark, private_server)
    ours = _watcher.variables(mark) | {_VARIABLE: json.dumps([second, mark, watcher.pid])}
    command = [sys.executable, "-P", "-m", "kvkeep._vllm", "serve", *arguments]
    os.execve(sys.executable, command, {**environment, **ours})


def become_without_cache(why: str, arguments: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    """Replaces this process with a `vllm serve` whose log and metrics say that it has no cache."""
    print(WITHOUT_CACHE, why)
    become(arguments, {**environment, _HAS_NO_CONNECTOR: "1"})


def _prepare_process() -> None:
    if _HAS_NO_CONNECTOR in os.environ:
        from .connectors import uncached

        uncached.export_metric()
    else:
        _refusals.watch_log()


def _main() -> None:
    second, mark, watcher = json.loads(os.environ.pop(_VARIABLE))
    # vLLM changes its own environment.
    environment = dict(os.environ)
    _refusals.collect()
    _prepare_process()
    sys.argv[0] = "vllm"
    usual = importlib.metadata.EntryPoint("vllm", "vllm.entrypoints.cli.main:main", "console_scripts")
    script = next(iter(importlib.metadata.entry_points(group=usual.group, name=usual.name)), usual)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        # asyncio replaces the default handler and defers Ctrl-C, so an interrupted start would look like a failed one.
        signal.signal(signal.SIGINT, lambda *given: signal.default_int_handler(*given))
    try:
        sys.exit(script.load()())
    except (Exception, SystemExit) as e:
        if second is None or not _is_refused_start(e):
            raise
        if isinstance(e, Exception):
            traceback.print_exc()
    # The workers could still hold the GPU's memory.
    _watcher.finish(mark, watcher)
    arguments, replaced = second
    why = "vLLM did not start with KVKeep, for the reason above. Starting it again without KVKeep"
    become_without_cache(why, arguments, environment | replaced)


def _is_refused_start(error: BaseException) -> bool:
    if not any(frame.f_code.co_name in _STARTING for frame, _ in traceback.walk_tb(error.__traceback__)):
        return False
    if isinstance(error, SystemExit):
        # A release may lack a flag that was added for the connector. A mistake of the user fails again in the same way.
        return error.code == _USAGE_ERROR
    return _refusals.is_refusal(error) or _refusals.was_logged()


if __name__ == "__main__":
    _main()
elif __name__ == "__mp_main__":
    # multiprocessing runs this module under that name in each process that it spawns.
    _prepare_process()
