"""A disk for kvkeepd whose speed a test can change while the server runs. It works with the programs of every release."""

import ctypes
import math
import mmap
import os
import subprocess
import tempfile
from pathlib import Path


class _Control(ctypes.Structure):
    _fields_ = (
        ("bytes_per_second", ctypes.c_double),
        ("waiting_calls", ctypes.c_int64),
        ("moved_bytes", ctypes.c_int64),
    )


class SlowDisk:
    """Delays the reads and writes of the NVMe tier of the one server that is started with `environment`.

    The index is not affected. The server's data must be on a file system with direct I/O, which `moved_bytes` confirms.
    """

    def __init__(self, folder: Path, bytes_per_second: float = math.inf) -> None:
        """Several disks can keep their files in the same `folder`, which must outlive the servers."""
        library = folder / "slow_disk.so"
        if not library.exists():
            source = Path(__file__).with_suffix(".c")
            subprocess.run([os.environ.get("CC", "cc"), "-shared", "-fPIC", "-O1", "-o", library, source], check=True)
        with tempfile.NamedTemporaryFile(prefix="disk-", dir=folder, delete=False) as file:
            file.truncate(ctypes.sizeof(_Control))
            self._control = _Control.from_buffer(mmap.mmap(file.fileno(), 0))
        self.environment = {"LD_PRELOAD": str(library), "SLOW_DISK": file.name, "KVKEEP_NO_IO_URING": "true"}
        self.set_speed(bytes_per_second)

    def set_speed(self, bytes_per_second: float) -> None:
        """Also applies to the calls that are waiting. 0 halts the disk, and `math.inf` lifts the limit."""
        self._control.bytes_per_second = bytes_per_second

    @property
    def waiting_calls(self) -> int:
        return self._control.waiting_calls

    @property
    def moved_bytes(self) -> int:
        return self._control.moved_bytes
