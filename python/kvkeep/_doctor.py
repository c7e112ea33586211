"""Checks the installation and the server: `python -m kvkeep doctor [ENDPOINT]`."""

import ctypes
import importlib.util
import os
import platform
import re
import sys
from pathlib import Path
from typing import TextIO

from . import _native, _programs

_GIB = 1 << 30


def _free_space(path: str) -> str:
    try:
        stat = os.statvfs(path)
    except OSError as e:
        return f"{path} does not exist ({e.strerror}): a server keeps its DRAM tier in it"
    free, size = stat.f_bavail * stat.f_frsize, stat.f_blocks * stat.f_frsize
    advice = ": the default size in a container; increase it (--shm-size), or use another folder (kvkeepd --dram-dir)"
    return f"{free / _GIB:.1f} GiB free of {size / _GIB:.1f} GiB" + (advice if size <= 64 << 20 else "")


def _program(name: str) -> str:
    found = _programs.find(name)
    if found is None:
        return f"not found: install the wheel that includes it, add it to the PATH, or set {_programs.VARIABLE}"
    return found if os.access(found, os.X_OK) else f"{found} is not executable"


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
    try:
        spec = importlib.util.find_spec("torch")
        text = Path(spec.origin).with_name("version.py").read_text() if spec and spec.origin else ""
    except (OSError, ValueError):
        return None
    found = re.search(r"""^cuda\b[^=\n]*= *["'](\d+)\.(\d+)""", text, re.MULTILINE)
    return (int(found[1]), int(found[2])) if found else None


def _cuda() -> list[tuple[str, str]]:
    """Returns lines about the driver and PyTorch, if both exist. A driver runs all programs of its major version."""
    driver, torch = _driver_cuda(), _torch_cuda()
    if driver is None or torch is None:
        return []
    found = f"the driver supports CUDA {driver[0]}.{driver[1]}, and PyTorch is built for {torch[0]}.{torch[1]}"
    if driver[0] >= torch[0]:
        return [("CUDA", found)]
    needed = {12: "driver 525 or later", 13: "driver 580 or later"}.get(torch[0], "a newer driver")
    advice = f"install {needed}, or builds of PyTorch and the engine for CUDA {driver[0]}"
    return [("CUDA", f"{found}: the engine cannot use the GPU"), ("to do", advice)]


def _server(endpoint: str | None, timeout: float) -> tuple[list[tuple[str, str]], bool]:
    """Connects to the server with a namespace of its own, and returns lines about it and whether it replies."""
    client = _native.Client(endpoint, name="kvkeep-doctor")
    lines = [("endpoint", client.endpoint)]
    if client.endpoint.startswith("local:"):
        folder = client.endpoint.removeprefix("local:").split("?")[0]
        log = f"kvkeepd.log in it, or in kvkeep-{os.geteuid()} if others can write to it"
        lines.append(("folder", f"{folder}: a private server is started if none is running; its log is {log}"))
    layout = _native.KvLayout(
        "doctor",
        [_native.Group(1, 1024)],
        dtype="none",
        memory_layout="none",
        hash_algorithm="none",
        tokens_per_block=1,
    )
    with client.namespace("kvkeep-doctor", layout, "doctor") as ns:
        try:
            replies = ns.ready(timeout)
        except _native.Error as e:
            return [*lines, ("server", f"it rejects this client: {e}")], False
        state = ns.describe()
    if not replies:
        why = state["why"] or f"nothing within {timeout:g} s"
        lines.append(("server", f"no reply: {why}"))
        lines.append(("to do", "start kvkeepd, or use an endpoint local:FOLDER, which starts it for you"))
        lines.append(("", "if it runs, `kvkeepctl status` with the same endpoint finds the reason"))
        return lines, False
    lines.append(("server", state["server"]))
    if route := state["route"]:
        regions = "straight into regions" if route["regions"] else "through the socket: no regions"
        because = f" ({route['why']})" if route["why"] else ""
        lines.append(("transport", f"{route['transport']} to {route['to']}, {regions}{because}"))
    return lines, True


def doctor(endpoint: str | None = None, *, timeout: float | str = 5.0, file: TextIO | None = None) -> bool:
    """Prints the state of the installation and the server, and what to do. Returns whether the server replies. `endpoint` None:
    `KVKEEP_ENDPOINT`, else `http://127.0.0.1:7070`."""
    if isinstance(timeout, str):
        timeout = _native._duration(timeout, 1.0)
    lines = [
        ("kvkeep", f"{_native.__version__}, Python {platform.python_version()}, {_native.__file__}"),
        ("kvkeepd", _program("kvkeepd")),
        ("kvkeepctl", _program("kvkeepctl")),
        ("/dev/shm", _free_space("/dev/shm")),
        *_cuda(),
    ]
    try:
        more, replies = _server(endpoint, timeout)
    except (_native.Error, UnicodeError) as e:
        more, replies = [("endpoint", f"wrong: {e}")], False
    for name, what in lines + more:
        print(f"{name:<10} {_native._printable(what)}", file=file or sys.stdout)
    return replies
