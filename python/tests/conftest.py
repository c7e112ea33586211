"""Starts a real kvkeepd for the tests. `ops/dev/run` sets its path and the path of the package.

All tests of a module share `server`, and each has its own namespace in it (`ns`). The server `own` belongs to one test, which can kill it.
"""

import os
import time
import uuid
from pathlib import Path

import pytest
from testbed import Kvkeepd, eventually, sizes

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


def example(heading: str) -> str:
    """Returns the program in this section of docs/getting-started/python.md."""
    page = (Path(__file__).parents[2] / "docs/getting-started/python.md").read_text()
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return section.split("```python\n")[1].split("```")[0]


class Server(Kvkeepd):
    """A running kvkeepd, which a test can configure with environment variables."""

    def __init__(self) -> None:
        super().__init__("--listen", "127.0.0.1:0", *sizes("256MiB", "256MiB"))
        self.start_or_close()

    def start(self, *flags: str) -> "Server":
        self.environment = {name: value for name, value in os.environ.items() if name.startswith("KVKEEP_")}
        return super().start(*flags)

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
    server.close()


@pytest.fixture
def own():
    server = Server()
    yield server
    server.close()


@pytest.fixture
def ns(server):
    with server.namespace(queues=2) as ns:
        yield ns
