"""One sequence: its cluster, its load, and what the admin knows."""

import argparse
import random
import signal
import subprocess
from collections import Counter

from guarantees import NotYet, eventually, expect, require
from host import Reply
from testbed.cluster import Cluster, Node

from clusters.health import await_health
from clusters.load import Load

MIN_NODES = 3


class Site:
    def __init__(self, seed: int, options: argparse.Namespace) -> None:
        self.random = random.Random(seed)
        self.programs = options.programs
        self.wait_s = options.wait_s
        self.cluster = Cluster({}, self.programs)
        self.load = Load(self.cluster, seed)
        self.listed: list[dict] = []
        """The last `node list` from the majority, which includes removed nodes."""
        self.is_weakened = False
        """Sessions may have lost a copy for good since the last `heal`, so no further disk may be lost."""
        self.story: list[str] = []
        self.outcomes = Counter[str]()

    @property
    def copies(self) -> int:
        return self.cluster.settings["cluster.copies"]

    def tell(self, text: object) -> None:
        self.story.append(f"    {text}")

    def count(self, outcome: str) -> None:
        self.outcomes[outcome] += 1

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def ctl(self, node: Node, *words: object, seconds: float = 120) -> Reply | None:
        """Returns None if the admin has interrupted the command after `seconds`."""
        command = " ".join(map(str, words))
        try:
            done = node.run_ctl(*words, seconds=seconds)
        except subprocess.TimeoutExpired:
            self.tell(f"{node.data.name}: `{command}` is interrupted")
            return None
        reply = Reply(command, done.returncode, done.stdout, done.stderr)
        self.tell(f"{node.data.name}: {reply if reply.code else command}")
        require(reply.code in range(5), "a command does not crash", reply)
        require(reply.code == 0 or reply.errors.strip(), "a refusal has a reason", reply)
        return reply

    def must(self, node: Node, *words: object) -> Reply:
        reply = self.ctl(node, *words)
        require(reply and reply.code == 0, f"`{words[0]} {words[1]}` succeeds", reply)
        return reply

    def removed(self) -> list[dict]:
        return [entry for entry in self.listed if entry["state"] == "removed"]

    def members(self) -> list[dict]:
        return [entry for entry in self.listed if entry["state"] != "removed"]

    def nodes_of(self, entries: list[dict]) -> list[Node]:
        """Returns those that still have their disk."""
        addresses = {entry["address"] for entry in entries}
        return [node for node in self.cluster.nodes if node.peer_address in addresses]

    def running_members(self) -> list[Node]:
        removed = self.nodes_of(self.removed())
        return [node for node in self.cluster.running() if node not in removed]

    def check_exits(self) -> None:
        for node in self.cluster.nodes:
            if node.process.poll() not in (None, -signal.SIGKILL):
                require(False, "a node does not end by itself", f"{node.data.name}: {node.log()[-1000:]}")

    def find_majority(self) -> Node:
        """Returns a member that reaches the majority, and notes its list of nodes."""
        self.check_exits()
        statuses = {}
        for node in dict.fromkeys([*self.running_members(), *self.cluster.running()]):
            status = statuses[node.data.name] = node.status()
            if status.get("state") in ("ok", "degraded") and node in self.nodes_of(status["nodes"]):
                self.listed = node.ctl("node", "list")["nodes"]
                return node
        raise NotYet("the running nodes have a majority", statuses)

    def await_majority(self) -> Node:
        return eventually(self.find_majority, self.wait_s)

    def start_stopped(self) -> Node:
        """Whatever has happened, the nodes that still have their disks must form a majority. Returns one of them."""
        self.check_exits()
        running = self.cluster.running()
        for node in [node.start(wait=False) for node in self.cluster.nodes if node not in running]:
            self.tell(f"start {node.data.name}")
            node.wait()
        return self.await_majority()

    def join(self, through: Node, name: str | None = None) -> None:
        node = self.cluster.add(through, name)
        self.tell(f"{node.data.name} has joined as {node.name}")

    def heal(self) -> dict:
        """Replaces what is lost, without --force and without the copies on removed nodes. Returns the status."""
        self.start_stopped()
        eventually(self._replace_lost_nodes, self.wait_s)
        for node in self.nodes_of(self.removed()):
            self.tell(f"erase {node.data.name}, which is removed")
            self.cluster.destroy(node)
        self.is_weakened = False
        return await_health(self.cluster, self.cluster.nodes[-1], self.wait_s)

    def _replace_lost_nodes(self) -> None:
        node = self.find_majority()
        lost = [entry for entry in self.members() if not self.nodes_of([entry])]
        draining = [entry for entry in self.members() if entry["state"] == "draining"]
        for _ in range(MIN_NODES - len(self.running_members())):
            self.join(node)
        for entry in draining:
            self.ctl(node, "node", "drain", entry["node"], "--cancel")
        for entry in lost:
            reply = self.ctl(node, "node", "remove", entry["node"], "--yes")
            expect(reply and reply.code == 0, "a lost node can be removed without --force", reply)
        # A node that has just started may not show yet that it is draining.
        is_serving = all(entry["state"] == "serving" for entry in self.members())
        expect(is_serving and not lost, "every member serves again", self.listed)
