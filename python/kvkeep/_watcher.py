"""A process that outlives a command for a moment, and ends what that has left behind, even after a `kill -9`.

By then, an engine's workers have lost their parent, and some have a process group of their own. They are therefore
found by a variable that they have inherited. A private server inherits no `KVKEEP_` variable, so it stays.
"""

import contextlib
import os
import secrets
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

from . import _native

_POLL_SECONDS = 0.1
_GRACE_SECONDS = 3.0
"""Between SIGTERM and SIGKILL, so that an engine can save its finished turns and remove its files in /dev/shm."""
_GIVE_UP_SECONDS = 60.0
"""A process that hangs in a driver does not end even after SIGKILL."""
_CALL_EVERY = 2.0
_TRACKER = b"multiprocessing.resource_tracker"
"""Python's own helper, which removes the shared memory of the other processes after their end, and then exits."""


def new_mark() -> str:
    """Returns the name of a variable. Each command has its own, because one can start another."""
    return f"KVKEEP_COMMAND_{secrets.token_hex(8).upper()}"


def variables(mark: str) -> dict[str, str]:
    """Returns what the watched programs need in their environment."""
    # The package setproctitle, with which vLLM names its processes, would overwrite /proc/PID/environ.
    return {mark: "1", "SPT_NOENV": "1"}


def start(mark: str, private_server: str | None = None) -> subprocess.Popen[bytes]:
    """Starts the watcher of this process. Raises OSError.

    It also stays a client of `private_server`, which would otherwise end while an engine loads its model.
    """
    command = [sys.executable, "-P", "-m", "kvkeep._watcher", str(os.getpid()), mark]
    # Signals for the command's process group must not reach it, and readers of its output must not wait for it.
    return subprocess.Popen(
        command + ([private_server] if private_server else []),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )


def finish(mark: str, watcher: int) -> None:
    """Does the watcher's work at once, and ends it. For a command that is still running."""
    _end_marked(mark)
    with contextlib.suppress(OSError):
        os.kill(watcher, signal.SIGKILL)
        os.waitpid(watcher, 0)


def _end_marked(mark: str) -> None:
    began = time.monotonic()
    asked: set[int] = set()
    empty_rounds = 0
    # A process shows no variables while it changes its program, so one empty round proves nothing.
    while empty_rounds <= 1 and (waited := time.monotonic() - began) < _GIVE_UP_SECONDS:
        found = _marked(mark)
        is_late = waited > _GRACE_SECONDS
        for process in found if is_late else found - asked:
            with contextlib.suppress(OSError):
                os.kill(process, signal.SIGKILL if is_late else signal.SIGTERM)
        asked |= found
        empty_rounds = 0 if found else empty_rounds + 1
        time.sleep(_POLL_SECONDS)


def _marked(mark: str) -> set[int]:
    if os.path.realpath("/proc/self") != f"/proc/{os.getpid()}":
        # /proc belongs to another PID namespace, whose ids name different processes here.
        return set()
    found = set()
    entry = f"{mark}=1".encode()
    for process in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            has_mark = entry in Path("/proc", process, "environ").read_bytes().split(b"\0")
            if has_mark and _TRACKER not in Path("/proc", process, "cmdline").read_bytes():
                found.add(int(process))
    return found - {os.getpid()}


def _keep_running(endpoint: str, has_ended: threading.Event) -> None:
    client = _native.Client(endpoint, name="kvkeep serve")
    while not has_ended.is_set():
        with contextlib.suppress(_native.Error):
            client.namespaces()
        has_ended.wait(_CALL_EVERY)


def _main(command: str, mark: str, private_server: str | None = None) -> None:
    # A supervisor can send this to all processes of a service at once.
    signal.signal(signal.SIGTERM, lambda *_: None)
    has_ended = threading.Event()
    if private_server:
        threading.Thread(target=_keep_running, args=(private_server, has_ended), daemon=True).start()
    while os.getppid() == int(command):
        time.sleep(_POLL_SECONDS)
    has_ended.set()
    _end_marked(mark)
    # The other thread can still be in a call.
    os._exit(0)


if __name__ == "__main__":
    _main(*sys.argv[1:])
