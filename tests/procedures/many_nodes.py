"""A large cluster forms, serves remote hits, loses its leader and one more voter, and restarts node by node."""

import argparse
import random
import time

import kvkeep
from clusters.health import BLOCK_BYTES, await_health, check_session, next_turn, restart
from engine import Engine
from guarantees import NotYet, eventually, expect
from model import State
from testbed.cluster import Cluster, Node

SETTINGS = {
    # With fewer copies, some sessions would be unreadable while two nodes are away.
    "cluster.copies": 3,
    # The nodes share a few processors.
    "cluster.lookup_timeout_ms": 2000,
    "cluster.silence_timeout_ms": 2000,
}


class Trial:
    def __init__(self, cluster: Cluster, size: int, wait_s: float) -> None:
        self.cluster = cluster
        self.size = size
        self.wait_s = wait_s
        self.draw = random.Random(size)
        self.sessions: dict[str, State] = {}

    def other_than(self, node: Node) -> Node:
        return self.draw.choice([other for other in self.cluster.running() if other is not node])

    def converse(self, node: Node, name: str) -> None:
        """Adds a turn through one node, and reads the whole session through another."""
        state = next_turn(self.sessions.get(name, State()), self.draw, blocks=2)

        def attempt() -> None:
            try:
                writer.append(writer.open(name, is_private=False), name, state)
            except kvkeep.Error as error:
                print(f"  {node.name} repeats an append: {error}", flush=True)
                raise NotYet("a client can continue a session", error) from error

        with Engine(node.endpoint, BLOCK_BYTES) as writer:
            eventually(attempt, self.wait_s)
        self.sessions[name] = state
        self.read(self.other_than(node), name)

    def read(self, node: Node, name: str) -> None:
        with Engine(node.endpoint, BLOCK_BYTES) as reader:
            check_session(reader, name, [self.sessions[name]], self.wait_s)

    def find(self, node: Node, keys: tuple[bytes, ...]) -> None:
        def attempt() -> None:
            found = engine.namespace().lookup(keys).prefix_blocks
            expect(found == len(keys), "a lookup finds the blocks of another node", f"{node.name} finds {found}")
            miss = engine.read(engine.namespace(), keys)
            expect(not miss, "a get reads the blocks of another node", f"{node.name}: {miss}")

        with Engine(node.endpoint, BLOCK_BYTES) as engine:
            eventually(attempt, self.wait_s)

    def form(self) -> None:
        self.cluster.form(self.size)
        await_health(self.cluster, self.cluster.nodes[-1], self.wait_s)

    def serve_remote_hits(self) -> None:
        nodes = self.cluster.running()
        prompts = [next_turn(State(), self.draw, blocks=8).keys for _ in nodes]
        for node, keys in zip(nodes, prompts, strict=True):
            with Engine(node.endpoint, BLOCK_BYTES) as engine:
                if error := engine.put(engine.namespace(), keys).error:
                    raise error
        for index, node in enumerate(nodes):
            self.find(node, prompts[index - 1])

    def write_sessions(self) -> None:
        running = self.cluster.running()
        for node in self.cluster.nodes:
            self.converse(node if node in running else self.other_than(node), node.name)

    def lose_two_voters(self) -> None:
        members = await_health(self.cluster, self.cluster.nodes[0], self.wait_s)["nodes"]
        names = {member["session_log"]: member["name"] for member in members}
        for node in self.cluster.nodes:
            if node.name in (names["leader"], names["voter"]):
                node.lose_memory()

    def bring_them_back(self) -> None:
        running = self.cluster.running()
        for node in [node.start() for node in self.cluster.nodes if node not in running]:
            await_health(self.cluster, node, self.wait_s)

    def restart_one_by_one(self) -> None:
        for node in self.cluster.nodes:
            restart(self.cluster, node, self.wait_s)
            self.converse(node, node.name)

    def read_sessions(self) -> None:
        for name in self.sessions:
            self.read(self.draw.choice(self.cluster.running()), name)


STEPS = [
    Trial.form,
    Trial.serve_remote_hits,
    Trial.write_sessions,
    Trial.lose_two_voters,
    Trial.write_sessions,
    Trial.serve_remote_hits,
    Trial.bring_them_back,
    Trial.restart_one_by_one,
    Trial.read_sessions,
    Trial.serve_remote_hits,
]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=64, choices=range(5, 65), metavar="5..64", help="default: 64")
    parser.add_argument("--wait-s", type=float, default=180, help="longest wait for the cluster (default: 180)")
    options = parser.parse_args()
    with Cluster(SETTINGS) as cluster:
        trial = Trial(cluster, options.nodes, options.wait_s)
        for step in STEPS:
            began = time.monotonic()
            step(trial)
            print(f"{step.__name__.replace('_', ' '):20}{time.monotonic() - began:7.1f} s", flush=True)
        await_health(cluster, cluster.nodes[0], options.wait_s)
    print(f"PASSED: {options.nodes} nodes have returned every byte")


if __name__ == "__main__":
    main()
