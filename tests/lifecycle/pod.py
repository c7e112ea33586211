"""A pod, as seen by the first process of new namespaces: only loopback, its own /dev/shm and disk, and its processes.

The memory limit is a set of files in the place of a cgroup's, because a real one needs rights over the host. Programs read it as
usual, but the kernel does not enforce it, so `rules` adds up what they may take.
"""

import contextlib
import fcntl
import os
import signal
import socket
import struct
import subprocess
from pathlib import Path

from .cases import Case

SHM = Path("/dev/shm")
CGROUP = Path("/sys/fs/cgroup")
SIOCSIFFLAGS = 0x8914
IFF_UP = 1
ROLES = {"VLLM::EngineCor": "core", "VLLM::Worker": "worker", "kvkeepd": "server", "kvkeep-gateway": "gateway"}
"""By the beginning of a process's name."""


def mount(place: Path, options: str) -> None:
    subprocess.run(["mount", "--no-mtab", "-t", "tmpfs", "-o", options, "tmpfs", place], check=True)


def free_bytes(place: Path) -> int:
    space = os.statvfs(place)
    return space.f_bavail * space.f_frsize


class Pod:
    def __init__(self, case: Case, folder: Path) -> None:
        assert os.getpid() == 1, "a pod signals every process that it sees, so it needs its own PID namespace"
        self._case = case
        self.disk = folder / "disk"
        self.disk.mkdir()
        with socket.socket() as any_socket:
            fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
        mount(SHM, f"size={case.shm}")
        mount(self.disk, f"size={case.disk},mode=755")
        # A tmpfs of size 0 would have no limit.
        (self.disk / "other").write_text("data")
        if case.memory:
            mount(CGROUP, "size=1m")
            (CGROUP / "memory.max").write_text(f"{case.memory}\n")

    def account_memory(self) -> None:
        """The files in /dev/shm count against the limit even after their processes have ended."""
        if self._case.memory:
            used = self._case.shm - free_bytes(SHM)
            (CGROUP / "memory.current").write_text(f"{used}\n")
            (CGROUP / "memory.stat").write_text(f"anon 0\nfile {used}\nshmem {used}\nactive_file 0\ninactive_file 0\n")

    def fill_disk(self) -> None:
        # The kernel refuses the size if a file has grown in between.
        for _ in range(100):
            with contextlib.suppress(subprocess.CalledProcessError):
                return mount(self.disk, f"remount,size={self._case.disk - free_bytes(self.disk)}")
        raise AssertionError("the disk cannot be shrunk to its contents")

    def free_disk(self) -> None:
        mount(self.disk, f"remount,size={self._case.disk}")

    def processes(self) -> dict[int, tuple[str, int]]:
        """Returns the role and the parent of each process that runs."""
        found = {}
        for process in sorted(int(name) for name in os.listdir("/proc") if name.isdigit())[1:]:
            with contextlib.suppress(OSError):
                name, _, rest = Path(f"/proc/{process}/stat").read_text().partition("(")[2].rpartition(")")
                state, parent, *others = rest.split()
                # The first thread can be a zombie while the others still hold files.
                if state not in "ZX" or int(others[15]) > 1:
                    role = next((role for start, role in ROLES.items() if name.startswith(start)), "helper")
                    found[process] = role, int(parent)
        return found

    def with_role(self, role: str) -> list[int]:
        return [process for process, (its_role, _) in self.processes().items() if its_role == role]

    def send(self, processes: list[int], number: signal.Signals) -> None:
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, number)

    def clear(self) -> None:
        """Waits for all processes, which adds their CPU time to that of this one."""
        with contextlib.suppress(ChildProcessError):
            while True:
                self.send(list(self.processes()), signal.SIGKILL)
                os.wait()
