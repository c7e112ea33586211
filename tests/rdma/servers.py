"""A node on each of the guest's hosts, with a client that compares every byte."""

import random
from typing import Any

import kvkeep
from cards import CARDS
from testbed import eventually
from testbed.cluster import Cluster

WAIT_SECONDS = 60
BLOCK_BYTES = 50_000
SETTINGS = {
    # Only the fault of a round may cause a miss.
    "cluster.lookup_timeout_ms": 10_000,
    "cluster.silence_timeout_ms": 10_000,
    "dram.scrub_bytes_per_s": 0,
}
LAYOUT = kvkeep.KvLayout(
    "model",
    [kvkeep.Group(16, BLOCK_BYTES)],
    dtype="bf16",
    memory_layout="test",
    hash_algorithm="sha256",
    tokens_per_block=16,
)


def payload(key: bytes) -> bytes:
    return random.Random(key).randbytes(BLOCK_BYTES)


class Server:
    def __init__(self, cluster: Cluster, host: str) -> None:
        self.cards = CARDS[host]
        self.node = cluster.new_node(next(iter(cluster.nodes), None), host)
        cluster.nodes.append(self.node)
        self.node.flags += ["--rdma-devices", ",".join(card.name for card in self.cards)]
        self.namespace = None
        self.restart()

    def restart(self) -> None:
        if self.namespace:
            self.namespace.close()
        self.node.restart()
        client = kvkeep.Client(self.node.endpoint, deadline=WAIT_SECONDS, liveness_timeout=30)
        self.namespace = client.namespace("chat", LAYOUT, "weights")
        assert self.namespace.ready(WAIT_SECONDS)

    def transports(self) -> dict[str, Any]:
        """Unlike the metrics, the status is always current."""
        return self.node.ctl("status", check=False)["transports"]

    def uses_all_cards(self, transports: dict[str, Any]) -> bool:
        return [peer["rdma_pairs"] for peer in transports["peers"]] == [len(self.cards)]

    def await_pairs(self) -> dict[str, Any]:
        """Returns the transports once all cards are connected."""
        what = f"{self.node.name} has connected all its cards"
        return eventually(lambda: self.uses_all_cards(now := self.transports()) and now, WAIT_SECONDS, what, every=1)

    def offer(self, keys: list[bytes], reader: "Server") -> None:
        """Stores blocks, and waits until `reader` finds them."""
        if error := self.namespace.put_from(keys, [payload(key) for key in keys]).error:
            raise error
        eventually(
            lambda: reader.namespace.lookup(keys).prefix_blocks == len(keys), WAIT_SECONDS, "a lookup", every=0.2
        )

    def hits(self, keys: list[bytes]) -> int:
        buffers = [bytearray(BLOCK_BYTES) for _ in keys]
        statuses = list(self.namespace.get_into(keys, buffers).statuses)
        for key, status, buffer in zip(keys, statuses, buffers, strict=True):
            assert status != kvkeep.HIT or buffer == payload(key), f"the block {key.hex()} has wrong bytes"
        return statuses.count(kvkeep.HIT)
