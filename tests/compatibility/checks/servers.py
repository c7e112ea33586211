"""Servers and other processes that run during a check."""

import re
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from build import TIMEOUT_SECONDS, Build
from testbed import Kvkeepd, Process, eventually, sizes


def wait_until(condition: Callable[[], object], what: str) -> None:
    eventually(condition, TIMEOUT_SECONDS, what, every=0.05)


class Host(ExitStack):
    """A temporary folder, and processes that end with it."""

    def __init__(self, build: Build):
        super().__init__()
        self.build = build
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="kvk-")))
        self.memory = self.enter_context(tempfile.TemporaryDirectory(prefix="kvk-", dir="/dev/shm"))

    def start(self, *command: object, ready: str, **variables: object) -> re.Match[str]:
        """Starts a program, and returns when its standard output matches `ready`."""
        process = Process(*command, ready=ready, environment=variables, cwd=self.folder)
        return self.enter_context(process).start().is_ready()

    def socket(self, node: str) -> Path:
        return self.folder / node / "kvkeepd.sock"

    def node(self, name: str, *flags: object) -> str:
        """Starts a server, and returns its address for gRPC."""
        folders = {"data": self.folder / name, "memory": Path(self.memory), "programs": self.build.programs}
        server = Kvkeepd("--listen=127.0.0.1:0", *sizes("128MiB", "256MiB"), *flags, cwd=self.folder, **folders)
        return self.enter_context(server).start().address

    def engine(self, job: str, node: str) -> None:
        """Runs a job of engine.py with the Python package of the build. The engine stays connected afterwards."""
        script = Path(__file__).with_name("engine.py")
        endpoint = f"unix:{self.socket(node)}"
        self.start(sys.executable, "-B", script, job, endpoint, ready="done\n", PYTHONPATH=self.build.package)
