"""One node or three, with their clients and faults. Many histories share them, each with a session of its own."""

import itertools
import random
import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Self, TypeVar

import kvkeep
from testbed import Kvkeepd, eventually, own_host, sizes
from testbed.cluster import Cluster

from linearizability import transcripts
from linearizability.clients import DEADLINE_SECONDS, Client
from linearizability.history import Fault, History
from linearizability.sdk_process import BLOCK_BYTES, connect
from linearizability.transcripts import Turns

T = TypeVar("T")
NVME = "1GiB"
MAX_FAULT_SECONDS = 4
"""Long enough for an election."""
HEALING_SECONDS = 120


@dataclass(frozen=True)
class Packages:
    """The folders of the package `kvkeep` for the SDK's clients. None: that of this process."""

    readers: Path | None = None
    writers: Path | None = None


class World(ExitStack):
    def __init__(self, size: int, packages: Packages) -> None:
        super().__init__()
        self.size = size
        self.packages = packages
        self.nodes: list[Kvkeepd] = []
        self._labels = itertools.count(1)
        self._shared: dict[object, object] = {}
        self._leader: Kvkeepd | None = None
        self._clients: list[Client] = []

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            if self.size == 1:
                self.nodes = [stack.enter_context(Kvkeepd("--listen", f"{own_host()}:7070", *sizes("256MiB", NVME)))]
            else:
                cluster = stack.enter_context(Cluster({"dram.bytes": "256MiB", "nvme.bytes": NVME}))
                for _ in range(self.size):
                    cluster.nodes.append(cluster.new_node(through=next(iter(cluster.nodes), None)))
                    cluster.nodes[-1].flags += ["--listen", f"{own_host()}:7070"]
                self.nodes = list(cluster.nodes)
            for node in self.nodes:
                node.start()
            self._namespaces = {node: connect(node.endpoint, DEADLINE_SECONDS) for node in self.nodes}
            self._put_locks = {node: threading.Lock() for node in self.nodes}
            self.sessions = self._namespaces[self.nodes[0]].sessions
            """For what happens before and after a history, without a proxy."""
            self._wait_until_healthy()
            self.push(stack.pop_all())
        return self

    def new_label(self) -> int:
        return next(self._labels)

    def shared(self, key: object, make: Callable[[], T]) -> T:
        """Returns what `make` has returned for the first history that needed it."""
        if key not in self._shared:
            self._shared[key] = make()
        return self._shared[key]

    def client(self, key: object, make: Callable[[Kvkeepd], Client]) -> Client:
        """Returns a shared client. New ones take turns in their nodes."""

        def new_client() -> Client:
            self._clients.append(make(self.nodes[len(self._clients) % self.size]))
            self.callback(self._clients[-1].close)
            return self._clients[-1]

        client = self.shared(key, new_client)
        client.proxy.hang_up()
        client.prepare()
        return client

    def put(self, node: Kvkeepd, turns: Turns, blocks: int, first: int = 0) -> bool:
        """Puts the blocks of a conversation from `first` on, and returns whether the node has them.

        They are durable, because a garbage collection could otherwise remove those of a deleted session before the next save."""
        keys = transcripts.keys(turns, blocks, first)
        if not keys:
            return True
        parent = transcripts.keys(turns, first, first - 1)[0] if first else None
        values = [key.ljust(BLOCK_BYTES) for key in keys]
        with self._put_locks[node]:
            put = self._namespaces[node].put_from(keys, values, parent=parent, first_block=first, durability="durable")
        return put.all_kept

    def disturb(self, history: History, draw: random.Random, calls: int) -> None:
        """Kills, restarts or pauses one node of a cluster, somewhere within that many calls."""
        if self.size == 1:
            return
        node = self._leader if draw.random() < 0.4 else draw.choice(self.nodes)
        what, begin, end = draw.choice(
            [("kill", node.kill, node.start), ("restart", node.stop, node.start), ("pause", node.pause, node.resume)]
        )
        duration = draw.randint(1, calls // 4)
        history.wait_for(draw.randint(1, calls // 2), "calls", HEALING_SECONDS)
        role = "the leader" if node is self._leader else "a follower"
        history.fault = Fault(f"{what} of {role}", node, history.now())
        try:
            begin()
            history.wait_for(duration, "changes", MAX_FAULT_SECONDS)
            end()
        finally:
            history.fault.healed.set()

    def heal(self, history: History) -> None:
        if history.fault:
            self._wait_until_healthy()
            for client in self._clients:
                eventually(client.is_connected, HEALING_SECONDS, "the client reaches its node")

    def _wait_until_healthy(self) -> None:
        def leader() -> Kvkeepd | None:
            status = self.nodes[0].status()
            roles = {member["name"]: member["session_log"] for member in status.get("nodes", ())}
            is_healthy = status.get("state") == "ok" and sorted(roles.values()) == ["leader", "voter", "voter"]
            return next(node for node in self.nodes if roles[node.name] == "leader") if is_healthy else None

        def answers(node: Kvkeepd) -> bool:
            try:
                self._namespaces[node].sessions.list("nothing")
            except kvkeep.Error:
                return False
            return self.put(node, [(0, transcripts.TOKENS_PER_BLOCK)], 1)

        eventually(lambda: all(map(answers, self.nodes)), HEALING_SECONDS, "every node answers", every=0.1)
        if self.size > 1:
            self._leader = eventually(leader, HEALING_SECONDS, "the cluster is healthy", every=0.3)
