"""What `kvkeep doctor` can learn only from Python: the package, the engines, and whether PyTorch fits the driver."""

import ctypes
import importlib.metadata
import importlib.util
import json
import os
import platform
import re
import subprocess
from typing import TextIO

from . import _hardware, _native, _programs


def _driver_cuda() -> tuple[int, int] | None:
    """Returns the newest version of CUDA that the driver supports. This does not initialize a GPU."""
    version = ctypes.c_int()
    try:
        failed = ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(version))
    except (OSError, AttributeError):
        return None
    return None if failed or not version.value else (version.value // 1000, version.value % 1000 // 10)


def _torch_cuda() -> tuple[int, int] | None:
    """Returns the version of CUDA for which PyTorch was built. Importing it would take seconds."""
    found = re.match(r"(\d+)\.(\d+)", _hardware.torch_build("cuda"))
    return (int(found[1]), int(found[2])) if found else None


def _cuda() -> tuple[str, str] | None:
    """Returns a finding and advice about the driver and PyTorch, if both exist. A driver runs all programs of its major version."""
    driver, torch = _driver_cuda(), _torch_cuda()
    if driver is None or torch is None:
        return None
    found = f"the driver supports CUDA {driver[0]}.{driver[1]}, and PyTorch is built for {torch[0]}.{torch[1]}"
    if driver[0] >= torch[0]:
        return found, ""
    needed = {12: "driver 525 or later", 13: "driver 580 or later"}.get(torch[0], "a newer driver")
    advice = f"install {needed}, or builds of PyTorch and the engine for CUDA {driver[0]}"
    return f"{found}: the engine cannot use the GPU", advice


def _version(engine: str) -> str:
    """Importing the engine would take seconds."""
    try:
        return importlib.metadata.version(engine)
    except importlib.metadata.PackageNotFoundError:
        return "(unknown version)"


def _engines() -> tuple[str, str] | None:
    """Returns the installed engines, if there are any, and advice about those that were not tested."""
    from .connectors.versions import TESTED

    found = {engine: _version(engine) for engine in TESTED if importlib.util.find_spec(engine)}
    untested = (engine for engine, version in found.items() if version.split("+")[0] not in TESTED[engine])
    advice = ", ".join(f"{engine}=={TESTED[engine][-1]}" for engine in untested)
    names = ", ".join(f"{engine} {_native._printable(version)}" for engine, version in found.items())
    return (names, advice and f"if an engine fails or has no hits, install a tested release: {advice}") if found else None


def variables() -> dict[str, str]:
    """Returns the findings, each with its advice, for ops/ctl/src/doctor.rs."""
    package = f"{_native.__version__}, Python {platform.python_version()}, {_native._printable(_native.__file__)}"
    checks = {"Python package": (package, ""), "engines": _engines(), "CUDA": _cuda()}
    return {"_KVKEEP_PYTHON_CHECKS": json.dumps(checks)}


def doctor(endpoint: str | None = None, *, timeout: float | str = 5.0, file: TextIO | None = None) -> bool:
    """Prints what `kvkeep doctor` prints: the state of the installation and the server, and what to do. Returns whether the server
    replies. `endpoint` None: `KVKEEP_ENDPOINT`, else `http://127.0.0.1:7070`."""
    if isinstance(timeout, str):
        timeout = _native._duration(timeout, 1.0)
    if (program := _programs.find("kvkeepctl")) is None:
        print("kvkeepctl was not found: install the package kvkeep again", file=file)
        return False
    # The caller's own client would not search for another server.
    endpoint = endpoint or os.environ.get("KVKEEP_ENDPOINT") or "http://127.0.0.1:7070"
    command = ["kvkeep", "doctor", f"--timeout={timeout * 1000:.0f}ms"]
    environment = os.environ | variables() | {"KVKEEP_ENDPOINT": endpoint}
    done = subprocess.run(command, executable=program, env=environment, capture_output=True, check=False)
    print((done.stdout + done.stderr).decode(errors="replace"), end="", file=file)
    return done.returncode == 0
