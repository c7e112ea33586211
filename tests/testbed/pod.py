"""The mounts of a pod, which outlast its containers."""

import contextlib
import os
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

from .process import Process


def may_mount() -> bool:
    return subprocess.run(["unshare", "--mount", "true"], check=False).returncode == 0


class PodMounts(Process):
    """A mount namespace with a /dev/shm of its own, and the folder `disk` for a volume. Its files end with its last process."""

    def __init__(self, shm: str) -> None:
        script = f"mount -t tmpfs -o size={shm} tmpfs /dev/shm && echo mounted && exec sleep 3600"
        super().__init__("unshare", "--mount", "sh", "-c", script, ready="mounted")
        self.disk = self.temporary_folder() / "disk"
        self.disk.mkdir(mode=0o700)
        self.start_or_close()
        self.enter = ["nsenter", "--mount", "--target", str(self.process.pid)]
        """Runs the command that follows it in the namespace."""

    def inside(self, path: Path | str) -> Path:
        """Returns the name by which the test reaches a file of the namespace."""
        return Path(f"/proc/{self.process.pid}/root{path}")

    def mount(self, place: Path | str, options: str) -> None:
        subprocess.run([*self.enter, "mount", "-t", "tmpfs", "-o", options, "tmpfs", place], check=True)

    def free_mib(self, place: Path | str = "/dev/shm") -> int:
        return shutil.disk_usage(self.inside(place)).free >> 20

    def limit_memory(self, limit_bytes: int) -> None:
        """Shows programs the limit of a cgroup of either version. The kernel does not enforce it."""
        self.mount("/sys/fs/cgroup", "size=1m")
        groups = self.inside("/sys/fs/cgroup")
        (groups / "memory").mkdir()
        for name in ("memory.max", "memory/memory.limit_in_bytes"):
            (groups / name).write_text(f"{limit_bytes}\n")


class Container(Process):
    """Runs a command in a pod. Its end kills all processes that it has started, including a detached server."""

    def __init__(self, pod: PodMounts, *command: object, **options: Any) -> None:
        super().__init__(*pod.enter, "unshare", "--pid", "--kill-child", "--mount-proc", *command, **options)

    def kill(self) -> None:
        """Returns when they have all ended, which the kernel awaits before it lets the first one end."""
        if self.process and self.process.poll() is None:
            first = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(first[0]) if first else self.process.pid, signal.SIGKILL)
            self.process.wait()
