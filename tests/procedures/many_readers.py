"""All other nodes of a large cluster read from one at the same time, and afterwards close their spare connections."""

import argparse
import contextlib
from concurrent.futures import ThreadPoolExecutor

from engine import Engine
from testbed import eventually
from testbed.cluster import Cluster, Node

BLOCK_BYTES = 1 << 20
BLOCKS = 16
WAIT_S = 120
READY_CONNECTIONS = 2
SETTINGS = {
    "dram.bytes": "2GiB",
    "nvme.off": True,
    # Nodes with few processors make few connections, so a limit that they shared with clients shows only if it is low.
    "listen.max_connections": 24,
    # The nodes share a few processors.
    "cluster.lookup_timeout_ms": 10_000,
    "cluster.silence_timeout_ms": 10_000,
}


def keys_of(node: Node) -> list[bytes]:
    return [f"{node.name} {block}".encode() for block in range(BLOCKS)]


def connections_to(node: Node) -> int:
    return node.ctl("status", check=False)["counters"]["kvkeep_node_connections"]


def await_advertisement(node: Node, engine: Engine) -> None:
    def is_found() -> bool:
        return engine.namespace().lookup(keys_of(node)).prefix_blocks == BLOCKS

    eventually(is_found, WAIT_S, f"{node.name} finds its prompt")


def load(node: Node, engine: Engine) -> str | None:
    """Makes a single attempt, and returns why it has failed."""
    if not engine.namespace().lookup(keys_of(node), lease=60).lease_id:
        return f"{node.name} gets no lease"
    miss = engine.read(engine.namespace(), keys_of(node))
    return miss and f"{node.name}: {miss}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=64, choices=range(2, 65), metavar="2..64", help="default: 64")
    options = parser.parse_args()
    with Cluster(SETTINGS) as cluster, contextlib.ExitStack() as stack:
        holder = cluster.add(None)
        # With the holder's size, the first arena files of 63 nodes would take 16 GiB.
        cluster.settings["dram.bytes"] = "128MiB"
        readers = [cluster.add(holder) for _ in range(options.nodes - 1)]
        writer, *engines = (stack.enter_context(Engine(node.endpoint, BLOCK_BYTES)) for node in cluster.nodes)
        for node in readers:
            assert writer.put(writer.namespace(), keys_of(node)).all_kept
        with ThreadPoolExecutor(len(readers)) as threads:
            list(threads.map(await_advertisement, readers, engines))
            failures = [failure for failure in threads.map(load, readers, engines) if failure]
        assert not failures, failures
        print(f"{len(readers)} nodes have read every byte, over {connections_to(holder)} connections", flush=True)
        ready = READY_CONNECTIONS * len(readers)
        eventually(lambda: connections_to(holder) <= ready, WAIT_S, "the spare connections are closed", 1)
        print(f"PASSED: none was refused, and {connections_to(holder)} connections stay open")


if __name__ == "__main__":
    main()
