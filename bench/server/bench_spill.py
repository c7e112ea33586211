"""Measures how many blocks a host without disks keeps if it produces them at a share of the speed of its path.

The speed of the path is that at which a client stores blocks over TCP on the disk of the other node. Apart from the sizes of
their tiers, the nodes have their default settings.
"""

import argparse
import time
from concurrent.futures import ThreadPoolExecutor

from engine import Engine
from testbed import eventually
from testbed.cluster import Cluster, Node

MIB = 1 << 20
BLOCK_BYTES = 2 * MIB
"""16 tokens of a model with 8 billion parameters."""
BLOCKS = 32
PROMPT_MIB = BLOCKS * BLOCK_BYTES // MIB
WRITERS = 4
WAIT_S = 120


def keys_of(prompt: int) -> list[bytes]:
    return [f"{prompt} {block}".encode() for block in range(BLOCKS)]


def counter(node: Node, name: str) -> int:
    return int(node.ctl("status", check=False)["counters"][name])


def put(engine: Engine, prompt: int) -> None:
    keys = keys_of(prompt)
    engine.namespace().put_from(keys, [engine.payload(key) for key in keys])


def store(engine: Engine, prompt: int) -> None:
    """Waits for the disk, with puts so small that those of all writers fit into the node's reservations."""
    for first in range(0, BLOCKS, 4):
        result = engine.put(engine.namespace(), keys_of(prompt)[: first + 4], first)
        assert result.all_kept, result


def measure_path(storage: Node, prompts: int) -> float:
    """Returns MiB/s. The clock starts after a quarter of the prompts, when the node has allocated its memory."""
    with Engine(storage.endpoint, BLOCK_BYTES) as engine, ThreadPoolExecutor(WRITERS) as threads:
        engine.namespace()
        for some in range(prompts // 4), range(prompts // 4, prompts):
            began = time.monotonic()
            list(threads.map(lambda prompt: store(engine, prompt), some))
            eventually(lambda: not counter(storage, "kvkeep_dirty_bytes"), WAIT_S, "the blocks are written")
        return len(some) * PROMPT_MIB / (time.monotonic() - began)


def produce(engine: Engine, prompts: int, mib_per_s: float) -> float:
    """Returns the speed that the puts have reached."""
    began = time.monotonic()
    for prompt in range(prompts):
        time.sleep(max(0, began + prompt * PROMPT_MIB / mib_per_s - time.monotonic()))
        put(engine, prompt)
    return prompts * PROMPT_MIB / (time.monotonic() - began)


def count_kept(engine: Engine, prompts: int) -> int:
    """Counts the blocks that lookups find, and compares the bytes of the oldest whole prompt."""
    found = [0] * prompts
    # A lookup that the other node answers too late says nothing about its blocks.
    for _ in range(3):
        time.sleep(1)
        found = [max(most, engine.namespace().lookup(keys_of(n)).prefix_blocks) for n, most in enumerate(found)]
    if miss := engine.read(engine.namespace(), keys_of(found.index(BLOCKS))):
        raise SystemExit(f"lookups find {sum(found)} blocks, but {miss}")
    return sum(found)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dram-mib", type=int, default=1024, help="DRAM of each node (default: 1024)")
    parser.add_argument("--total-mib", type=int, default=8192, help="size of all blocks (default: 8192)")
    parser.add_argument("--share", type=float, default=0.5, help="of the speed of the path (default: 0.5)")
    parser.add_argument("--path-mib-per-s", type=float, help="speed of the path (default: it is measured)")
    parser.add_argument("--silence-ms", type=int, help="cluster.silence_timeout_ms, for a busy machine")
    options = parser.parse_args()
    prompts = options.total_mib // PROMPT_MIB
    settings = {
        "dram.bytes": options.dram_mib * MIB,
        "dram.ready_bytes": None,
        "nvme.bytes": 2 * options.total_mib * MIB,
        "nvme.segment_bytes": None,
        "cluster.silence_timeout_ms": options.silence_ms,
    }
    if not (path := options.path_mib_per_s):
        # Without a Unix socket, the client cannot turn to shared memory.
        with Cluster({**settings, "listen.grpc": "127.0.0.1:0", "listen.unix": "off"}) as cluster:
            storage = cluster.add(None)
            storage.endpoint = f"http://{storage.address}"
            path = measure_path(storage, prompts)
    with Cluster(settings) as cluster:
        storage = cluster.add(None)
        cluster.settings["nvme.off"] = True
        host = cluster.add(storage)
        with Engine(host.endpoint, BLOCK_BYTES) as engine:
            engine.namespace()
            time.sleep(2)  # for the first heartbeats
            speed = produce(engine, prompts, options.share * path)
            eventually(lambda: not counter(host, "kvkeep_spill_transfers"), WAIT_S, "the copies end")
            kept = count_kept(engine, prompts) / (prompts * BLOCKS)
        spilled = counter(storage, "kvkeep_spill_received_bytes_total") // MIB
    print(f"path {path:.0f} MiB/s, puts {speed:.0f} MiB/s, {spilled} MiB spilled: {kept:.1%} of the blocks are kept")


if __name__ == "__main__":
    main()
