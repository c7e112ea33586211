"""The simulated GPUs, disk and cores, which the libraries in native/ implement."""

from __future__ import annotations

import ctypes
import enum
import hashlib
import os
import subprocess
from pathlib import Path

from .specs import DriverCosts, Hardware

_SOURCES = Path(__file__).resolve().parent / "native"
_HOST_FILE_BYTES = 1 << 16


class Way(enum.IntEnum):
    LOAD = 0
    SAVE = 1
    READ = 2
    WRITE = 3


class _Host(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_double) for name in ("now", "tick", "cores", "moves_bytes", "scale", "copies")),
        *((name, ctypes.c_double * len(Way)) for name in ("seconds_per_byte", "cpu_per_byte", "bytes")),
        ("driver", ctypes.c_double * len(DriverCosts())),
    )


def _library(name: str) -> Path:
    """Compiles a library once for each state of the sources."""
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in sorted(_SOURCES.iterdir()))).hexdigest()
    built = _SOURCES.parents[2] / f"target/pace/{name}-{digest[:12]}.so"
    if not built.exists():
        built.parent.mkdir(parents=True, exist_ok=True)
        draft = built.with_suffix(f".{os.getpid()}")
        flags = f"-std=c++20 -O1 -Wall -U_FORTIFY_SOURCE -shared -fPIC -Wl,-soname,lib{name}.so.1".split()
        subprocess.run(["c++", *flags, _SOURCES / f"{name}.cpp", "-o", draft], check=True)
        draft.rename(built)
    return built


class Machine:
    """A process can have only one. Transfers take no time until `set_speed` is called."""

    def __init__(self, folder: Path, scale: float, gpus: int, tick: float) -> None:
        """`scale`: the simulated bytes for which a real one stands. `tick`: the clock's resolution for transfers."""
        self.scale = scale
        self._gpus = gpus
        self.engine = 0
        """The number of the engine whose code is running."""
        file = folder / "host"
        file.write_bytes(bytes(_HOST_FILE_BYTES))
        os.environ["PACE_HOST"] = str(file)
        self.server_environment = {"LD_PRELOAD": _library("disk")}
        self._driver = ctypes.CDLL(str(_library("cuda")), mode=ctypes.RTLD_GLOBAL)
        self._driver.pace_host.restype = ctypes.POINTER(_Host)
        self._driver.pace_compute.restype = self._driver.pace_settle.restype = ctypes.c_double
        self._driver.pace_copy.restype = ctypes.c_double
        self.host: _Host = self._driver.pace_host().contents
        self.host.tick = tick
        self.host.moves_bytes = True
        self.host.scale = scale
        self.watch(0)

    def set_speed(self, hardware: Hardware | None) -> None:
        """None: transfers take no time, so that a thread can wait for them while the clock stands still."""
        if hardware is None:
            self.host.seconds_per_byte[:] = self.host.cpu_per_byte[:] = [0] * len(Way)
            self.host.driver[:] = [0] * len(DriverCosts())
            return
        self.host.driver[:] = DriverCosts()
        rates = (hardware.to_gpu, hardware.from_gpu, hardware.disk_read, hardware.disk_write)
        self.host.cores = hardware.cores_per_gpu * self._gpus
        self.host.seconds_per_byte[:] = [self.scale / rate for rate in rates]
        self.host.cpu_per_byte[:] = [self.scale * cost for cost in hardware.cpu_per_byte]

    def moved(self, way: Way) -> float:
        """Returns the simulated bytes that all ranks have sent this way."""
        return float(self.host.bytes[way] * self.scale)

    def copy(self, way: Way, size: int, count: int) -> float:
        """Charges a peer's batch of `count` copies with `size` real bytes in all, and returns its seconds."""
        return float(self._driver.pace_copy(int(way), ctypes.c_size_t(size), ctypes.c_double(count)))

    def watch(self, server: int) -> None:
        """Lets `settle` wait for this process, too."""
        self._driver.pace_watch(server)

    def adopt(self, address: int, size: int, layers: float = 1) -> None:
        """Declares memory as a GPU's. A copy from or to it is charged once for each of its `layers`."""
        self._driver.pace_adopt(ctypes.c_size_t(address), ctypes.c_size_t(size), ctypes.c_double(layers))

    def stream(self) -> int:
        """Returns the handle of the running engine's stream."""
        return int(self._driver.pace_stream(self.engine))

    def compute(self, earliest: float, seconds: float = 0) -> float:
        """Queues work on the running engine's stream, and returns when it ends."""
        return float(self._driver.pace_compute(self.engine, ctypes.c_double(earliest), ctypes.c_double(seconds)))

    def use_disk(self, way: Way, size: int) -> None:
        """Blocks a background thread while the disk moves these real bytes."""
        self._driver.pace_use_disk(int(way), ctypes.c_size_t(size))

    def sleep_until(self, time: float) -> None:
        """Blocks a background thread."""
        self._driver.pace_sleep_until(ctypes.c_double(time))

    def settle(self) -> float:
        """Waits until no other thread can run, and returns the time at which one can go on."""
        return float(self._driver.pace_settle())

    def set_time(self, time: float) -> None:
        self._driver.pace_set_time(ctypes.c_double(time))
