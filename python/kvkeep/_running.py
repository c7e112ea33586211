"""Tells the user's other commands what a running `kvkeep serve` has started. ops/ctl/src/discovery.rs reads this too.

Each address is a file, which counts only while its process holds a lock on it, so a killed command misleads nobody.
"""

import contextlib
import fcntl
import os
import tempfile
from pathlib import Path
from typing import Literal

Kind = Literal["server", "gateway"]


def _folder() -> Path:
    """Hosts can share a home folder."""
    state = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state"
    return Path(state, "kvkeep", os.uname().nodename)


def announce(kind: Kind, address: str) -> None:
    """Lasts until this process ends, also after it has become vLLM. Serving does not depend on a writable home folder."""
    addresses(kind)
    with contextlib.suppress(OSError, RuntimeError):
        _folder().mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor, path = tempfile.mkstemp(dir=_folder())
        os.set_inheritable(descriptor, True)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        os.write(descriptor, os.fsencode(address))
        os.rename(path, f"{path}.{kind}")


def addresses(kind: Kind) -> list[str]:
    """Returns those of running commands, and removes the others."""
    found = set()
    with contextlib.suppress(OSError, RuntimeError):
        for path in _folder().glob(f"*.{kind}"):
            with contextlib.suppress(OSError), path.open("rb") as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                    path.unlink()
                except BlockingIOError:
                    found.add(os.fsdecode(file.read()))
    return sorted(found)
