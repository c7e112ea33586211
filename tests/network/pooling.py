"""Replays a trace round-robin on several nodes, and on one node with the space of all."""

import json
import time

import kvkeep
import zstandard
from host_engine import Engine
from hosts import Hosts
from nodes import Nodes

TRACES = {"agents": ("agentic_coding", 6000, 600), "chat": ("mooncake_chat", 0, 2000)}
"""The file, the first request and the number of requests."""
NODE_MIB = 64
TOKENS_PER_BLOCK = 512
BLOCK_KIB = {("agents", 3): 64, ("chat", 3): 32, ("agents", 7): 76, ("chat", 7): 76}
MIN_RATIO = {"agents": 0.86, "chat": 0.92}
"""The share of the large node's hits that the cluster must reach. docs/benchmarks.md has the usual ratios."""
TURN_PAUSE_S = 0.15
"""The replay is much faster than the trace. A turn waits until the one before it is known on all nodes."""


def replay(nodes, requests, block_bytes):
    """Returns the share of the tokens that were loaded."""
    engines = [
        Engine(nodes.endpoint(host), nodes.token, block_bytes, TOKENS_PER_BLOCK, liveness_timeout=10)
        for host in nodes.processes
    ]
    loaded = 0
    ended = {}
    for number, request in enumerate(requests):
        engine = engines[number % len(engines)]
        session = request["session"]
        tokens = request["input_length"]
        time.sleep(max(0, ended.get(session, 0) + TURN_PAUSE_S - time.monotonic()))
        keys = [str(block).encode() for block in request["hash_ids"]]
        info = kvkeep.RequestInfo(
            request["type"], input_tokens=tokens, output_tokens=request["output_length"], session=str(session)
        )
        call = kvkeep.Call(str(number), info=info, policy_clock=request["timestamp"] / 1000)
        prefix = engine.namespace.lookup(keys, lease=30, call=call)
        hits = engine.get(keys[: prefix.prefix_blocks], lease=prefix.lease_id, call=call)
        if hits < len(keys):
            engine.put(keys, hits, keep=True, call=call)
        engine.namespace.release(requests=[call.request_id])
        loaded = loaded + min(hits * TOKENS_PER_BLOCK, tokens)
        ended[session] = time.monotonic()
    return loaded / sum(request["input_length"] for request in requests)


def total(nodes, counter):
    return sum(server.ctl("status", check=False)["counters"][counter] for server in nodes.servers.values())


def compare(places, traces, trace, count, record):
    """`record` receives the figures, even if they are too low."""
    (name, first, length) = TRACES[trace]
    (programs, _, memory) = places
    with zstandard.open(traces / f"{name}.jsonl.zst") as file:
        text = file.read()
    requests = [json.loads(line) for line in text.splitlines()[first : first + length]]
    hosts = Hosts(places[1], [0] * count)
    shares = []
    for scale in (count, 1):
        # The disks are in memory too, so that their speed does not decide.
        folder = memory / f"data-{scale}"
        (folder / "memory").mkdir(parents=True)
        nodes = Nodes(hosts, programs, folder, folder / "memory", 'policy_clock = "request"\n[nvme]\ncodec = "raw"')
        nodes.start_all(count // scale, dram_mib=NODE_MIB * scale, nvme_mib=NODE_MIB * scale)
        shares.append(replay(nodes, requests, BLOCK_KIB[trace, count] << 10))
        moved = total(nodes, "kvkeep_received_bytes_total") / total(nodes, "kvkeep_put_bytes_total")
        nodes.cut_power(list(nodes.processes))
    print(f"{shares[1]:.1%} of the tokens, one node {shares[0]:.1%}, ratio {shares[1] / shares[0]:.2f}")
    settings = {"trace": trace, "requests": length, "nodes": count}
    sizes = {"node_mib": NODE_MIB, "block_kib": BLOCK_KIB[trace, count]}
    hits = {"cluster_hit": shares[1], "one_node_hit": shares[0], "ratio": shares[1] / shares[0]}
    record(settings | sizes | hits | {"moved_per_put_byte": moved})
    assert shares[1] >= MIN_RATIO[trace] * shares[0], f"the ratio must be at least {MIN_RATIO[trace]}"
