"""Servers and other processes that run during a check."""

import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from build import TIMEOUT_SECONDS, Build, environment


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"waited {TIMEOUT_SECONDS} s for {what}")
        time.sleep(0.05)


class Host(ExitStack):
    """A temporary folder, and processes that end with it."""

    def __init__(self, build: Build):
        super().__init__()
        self.build = build
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="kvk-")))
        self.memory = self.enter_context(tempfile.TemporaryDirectory(prefix="kvk-", dir="/dev/shm"))

    def start(self, *command: object, ready: str, **variables: object) -> re.Match[str]:
        """Starts a program, and returns when its standard output matches `ready`."""
        output = Path(tempfile.mkdtemp(dir=self.folder))
        out, log = output / "stdout", output / "stderr"
        with out.open("w") as stdout, log.open("w") as stderr:
            words, variables = [str(word) for word in command], environment(**variables)
            process = subprocess.Popen(words, stdout=stdout, stderr=stderr, cwd=self.folder, env=variables)
        self.callback(process.wait)
        self.callback(process.kill)
        wait_until(lambda: process.poll() is not None or re.search(ready, out.read_text()), f"`{ready}` of {words[0]}")
        if not (found := re.search(ready, out.read_text())):
            raise RuntimeError(f"`{' '.join(words)}` exited with {process.returncode}:\n{log.read_text()}")
        return found

    def socket(self, node: str) -> Path:
        return self.folder / node / "kvkeepd.sock"

    def node(self, name: str, *flags: object) -> str:
        """Starts a server, and returns its address for gRPC."""
        sizes = ["--dram-bytes=128MiB", "--nvme-bytes=256MiB", "--keep-free-bytes=0", f"--dram-dir={self.memory}"]
        command = [self.build.programs / "kvkeepd", f"--data-dir={self.folder / name}", "--listen=127.0.0.1:0"]
        return self.start(*command, *sizes, *flags, ready=r" ready listen=(\S+)\s")[1]

    def engine(self, job: str, node: str) -> None:
        """Runs a job of engine.py with the Python package of the build. The engine stays connected afterwards."""
        script, endpoint = Path(__file__).with_name("engine.py"), f"unix:{self.socket(node)}"
        self.start(sys.executable, "-B", script, job, endpoint, ready="done\n", PYTHONPATH=self.build.package)
