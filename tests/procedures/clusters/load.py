"""An engine that keeps writing through any node, and the model of what was acknowledged to it."""

import random
import threading
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import kvkeep
from engine import SHARED, Engine
from model import State
from testbed.cluster import Cluster, Node

from clusters.health import BLOCK_BYTES, next_turn

PAUSE_S = 0.5
DEADLINE_S = 3


class Load:
    def __init__(self, cluster: Cluster, seed: int, ttl_s: float | None = None) -> None:
        self.acknowledged: dict[str, State] = {}
        self.attempted: dict[str, State] = {}
        """A failed append may have taken effect, so it is repeated before its session gets another one."""
        self.outcomes = Counter[str]()
        self.pause_s = PAUSE_S
        self.paused = threading.Lock()
        self._cluster = cluster
        self._ttl_s = ttl_s
        self._draw = random.Random(seed)
        self._engines: dict[Node, Engine] = {}
        self._ends = threading.Event()
        self._pool = ThreadPoolExecutor(1)
        self._running = self._pool.submit(self._run)

    def _run(self) -> None:
        while not self._ends.wait(self.pause_s):
            self.turn()

    def turn(self, through: Sequence[Node] = ()) -> bool:
        """Appends through one of these nodes, or else through any. Returns whether that was acknowledged."""
        with self.paused:
            if not (nodes := through or self._cluster.running()):
                return False
            name = self._choose_session()
            try:
                self._append(self._draw.choice(nodes), name)
            except kvkeep.Error as error:
                self.outcomes[f"an append has failed: {error.kind}"] += 1
                return False
            self.acknowledged[name] = self.attempted[name]
            self.outcomes["an append was acknowledged"] += 1
            return True

    def _choose_session(self) -> str:
        """Older sessions rest, because an append would restore their missing copies."""
        recent = list(self.attempted)[-3:]
        name = self._draw.choice([*recent, f"chat-{len(self.attempted)}"])
        if self.attempted.get(name) is self.acknowledged.get(name):
            self.attempted[name] = next_turn(self.attempted.get(name, State()), self._draw, self._draw.randint(1, 3))
        return name

    def _append(self, node: Node, name: str) -> None:
        if node not in self._engines:
            self._engines[node] = Engine(node.endpoint, BLOCK_BYTES, DEADLINE_S)
            self._engines[node].connect(SHARED)
        engine = self._engines[node]
        namespace = engine.namespace()
        namespace.sessions.open(name, durability="durable", ttl=self._ttl_s)
        engine.append(namespace, name, self.attempted[name])

    def states_since(self, name: str, oldest: State | None) -> list[State]:
        """Returns what a session can have been since `oldest` was acknowledged, or else at any time."""
        return [state for state in self.attempted[name].lineage() if not oldest or state.follows(oldest)]

    def close(self) -> None:
        self._ends.set()
        self._pool.shutdown()
        for engine in self._engines.values():
            engine.disconnect()
        self._running.result()
