"""The programs `kvkeepd`, `kvkeepctl`, `kvkeep-agent`, `kvkeep-bench` and `kvkeep-gateway`, which the wheel includes."""

import os
import shutil
import sys
from pathlib import Path
from typing import NoReturn

VARIABLE = "KVKEEP_KVKEEPD"
"""Environment variable with the path of the `kvkeepd` that `local:` endpoints start."""

_STARTED = "_KVKEEP_STARTED"
_CARRIED = Path(__file__).parent / "bin"


def _is_launcher(path: str) -> bool:
    """Returns whether a file is one of the scripts that pip writes for this module. Starting it would start the search again."""
    try:
        with open(path, "rb") as file:
            start = file.read(4096)
    except OSError:
        return False
    return start.startswith(b"#!") and __name__.encode() in start


def find(name: str) -> str | None:
    """Returns the path of a program: from the environment variable (only `kvkeepd`), from this package, from the folder of that `kvkeepd`, or from the PATH, in this order."""
    named = os.environ.get(VARIABLE) if name == "kvkeepd" else None
    if named and not _is_launcher(shutil.which(named) or named):
        return named
    carried = _CARRIED / name
    if os.access(carried, os.X_OK):
        return str(carried)
    folders = [os.path.dirname(os.environ.get(VARIABLE, "")), *os.get_exec_path()]
    on_path = (shutil.which(name, path=folder) for folder in folders)
    return next((path for path in on_path if path and not _is_launcher(path)), None)


def announce() -> None:
    """Makes `local:` endpoints start the `kvkeepd` in this package, unless the environment variable is set."""
    carried = _CARRIED / "kvkeepd"
    if not os.environ.get(VARIABLE) and os.access(carried, os.X_OK):
        os.environ[VARIABLE] = str(carried)


def _run(name: str, called: str | None = None) -> NoReturn:
    program = find(name)
    if program is None:
        sys.exit(f"{name} was not found: it is neither in {_CARRIED} nor on the PATH. Install the package kvkeep again")
    # A wrapper on the PATH, such as a shim of pyenv, can lead back here.
    if os.environ.get(_STARTED) == name:
        sys.exit(f"{name} was not found: {program} only starts this script again. Install the package kvkeep again")
    os.execve(program, [called or name, *sys.argv[1:]], os.environ | {_STARTED: name})


def kvkeep(variables: dict[str, str]) -> NoReturn:
    """Runs those commands of `kvkeep` that need no Python."""
    os.environ.update(variables)
    _run("kvkeepctl", "kvkeep")


def kvkeepd() -> None:
    """Entry point of the command `kvkeepd`."""
    _run("kvkeepd")


def kvkeepctl() -> None:
    """Entry point of the command `kvkeepctl`."""
    _run("kvkeepctl")


def kvkeep_agent() -> None:
    """Entry point of the command `kvkeep-agent`."""
    _run("kvkeep-agent")


def kvkeep_bench() -> None:
    """Entry point of the command `kvkeep-bench`."""
    _run("kvkeep-bench")


def kvkeep_gateway() -> None:
    """Entry point of the command `kvkeep-gateway`."""
    _run("kvkeep-gateway")
