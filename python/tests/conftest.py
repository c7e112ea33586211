"""Starts a real kvkeepd for the tests. `python/tests/run.sh` sets its path and the path of the package.

All tests of a module share `server`, and each has its own namespace in it (`ns`). The server `own` belongs to one test, which can kill it.
"""

import os
import shutil
import signal
import subprocess
import tempfile
import time
import uuid
from pathlib import Path

import pytest

import kvkeep

BLOCK = 64 * 1024
TOKENS = 16


def layout(block: int = BLOCK, groups: list[kvkeep.Group] | None = None, **more) -> kvkeep.KvLayout:
    """A layout with one group and parts of this size, unless `groups` is set."""
    groups = groups or [kvkeep.Group(TOKENS, block)]
    return kvkeep.KvLayout("m", groups, dtype="bf16", memory_layout="l", hash_algorithm="h", tokens_per_block=TOKENS, **more)


def prefix(n: int) -> list[bytes]:
    """Random keys."""
    return [os.urandom(32) for _ in range(n)]


def blocks(n: int, size: int = BLOCK) -> list[bytearray]:
    """Random blocks."""
    return [bytearray(os.urandom(size)) for _ in range(n)]


def collect(ns: kvkeep.Namespace, queue: int, n: int) -> list[kvkeep.Completion]:
    """Waits for the next `n` completions of a queue."""
    done: list[kvkeep.Completion] = []
    until = time.monotonic() + 60
    while len(done) < n:
        done += ns.wait(queue, 64, 5)
        assert time.monotonic() < until, f"{len(done)} of {n} completions came; {ns.describe()['text']}"
    return done


def eventually(what, within: float = 30):
    """Waits until `what()` is true."""
    until = time.monotonic() + within
    while not (answer := what()):
        assert time.monotonic() < until, f"it did not become so within {within} s"
        time.sleep(0.02)
    return answer


def example(heading: str) -> str:
    """Returns the program in this section of docs/python.md."""
    page = (Path(__file__).parents[2] / "docs/python.md").read_text()
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return section.split("```python\n")[1].split("```")[0]


class Server:
    """A kvkeepd that a test can kill, stop and start again with the same data."""

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="kvk-"))
        shm = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
        self.arena = Path(tempfile.mkdtemp(prefix="kvk-", dir=shm))
        self.socket = self.folder / "s"
        self.endpoint = f"unix:{self.socket}"
        self.process: subprocess.Popen | None = None
        self.start()

    def start(self, *flags: str) -> None:
        with open(self.folder / "log", "ab") as log:
            self.process = subprocess.Popen(
                [
                    os.environ["KVKEEP_KVKEEPD"],
                    *("--data-dir", self.folder / "data", "--unix-socket", self.socket, "--listen", "127.0.0.1:0"),
                    *("--dram-dir", self.arena, "--dram-bytes", "256MiB", "--nvme-bytes", "256MiB"),
                    *("--keep-free-bytes", "0", *flags),
                ],
                stdout=subprocess.PIPE,
                stderr=log,
            )
        for line in self.process.stdout:
            if b" ready listen=" in line:
                self.ready = line.decode()
                return
        pytest.fail(f"kvkeepd did not start:\n{(self.folder / 'log').read_text()[-4000:]}")

    def stop(self) -> None:
        """Stops the process, and returns when all its threads have stopped."""
        self.process.send_signal(signal.SIGSTOP)
        tasks = Path(f"/proc/{self.process.pid}/task")
        eventually(lambda: all(") T" in (task / "stat").read_text() for task in tasks.iterdir()))

    def go_on(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def end(self) -> None:
        if self.process.poll() is None:
            self.kill()
        shutil.rmtree(self.folder, ignore_errors=True)
        shutil.rmtree(self.arena, ignore_errors=True)

    def client(self, **more) -> kvkeep.Client:
        return kvkeep.Client(self.endpoint, **more)

    def namespace(self, kv_layout: kvkeep.KvLayout | None = None, *, liveness_timeout: float = 5.0, **more) -> kvkeep.Namespace:
        """Opens a new namespace and waits until it is registered. The timeout is long, because the test machine can be busy."""
        ns = self.client(liveness_timeout=liveness_timeout).namespace(uuid.uuid4().hex, kv_layout or layout(), "weights", **more)
        assert ns.ready(30), ns.describe()["text"]
        return ns


@pytest.fixture(scope="module")
def server():
    server = Server()
    yield server
    server.end()


@pytest.fixture
def own():
    server = Server()
    yield server
    server.end()


@pytest.fixture
def ns(server):
    with server.namespace(queues=2) as ns:
        yield ns
