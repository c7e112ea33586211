"""Cases with one fault or none. `places` has the folders of the programs, of the data, and for the nodes' memory."""

import itertools
import random
import signal
import time
from contextlib import suppress

import kvkeep
from host_engine import Engine, keys_of
from hosts import Hosts, wait_until
from nodes import Nodes

BLOCK_BYTES = 4 << 10
LARGE_BYTES = 256 << 10
TOKENS_PER_BLOCK = 16
PROMPTS = 100
MAX_BLOCKS = 200
MAX_PIECES = 6
ADVERTISED_S = 1
PATIENT = "[cluster]\nlookup_timeout_ms = 10000\nsilence_timeout_ms = 10000\n"
"""With the default timeouts, a late answer is a miss, so the machine's speed would decide what a single call finds."""


def start(places, delays_ms, block_bytes=BLOCK_BYTES, configuration="", **sizes):
    nodes = Nodes(Hosts(places[1], delays_ms), *places, configuration)
    nodes.start_all(**sizes)
    # These engines only use nodes that run, and on a busy machine those can be silent for longer than the default.
    settings = nodes.token, block_bytes, TOKENS_PER_BLOCK
    return nodes, [Engine(nodes.endpoint(host), *settings, liveness_timeout=10) for host in nodes.hosts.all]


def scatter_prompts(engines):
    """Puts the pieces of each prompt on random nodes. Returns the keys of each from a random block on."""
    draw = random.Random(1)
    prompts = []
    for number in range(PROMPTS):
        keys = keys_of(number, draw.randint(MAX_PIECES, MAX_BLOCKS))
        cuts = [0, *sorted(draw.sample(range(1, len(keys)), draw.randrange(MAX_PIECES))), len(keys)]
        for first, end in itertools.pairwise(cuts):
            put = draw.choice(engines).put(keys[:end], first)
            assert put.all_kept, put.error
        prompts.append(keys[draw.randrange(len(keys)) :])
    time.sleep(ADVERTISED_S)
    return prompts


def load(engine, keys):
    """Returns the number of blocks that a lookup finds and a get then delivers."""
    prefix = engine.namespace.lookup(keys, lease=10)
    return engine.get(keys[: prefix.prefix_blocks], lease=prefix.lease_id)


def spread(places, delay_ms):
    """Nodes that wait for each other deliver every block at the first attempt."""
    _, engines = start(places, [delay_ms, 0, 0], configuration=PATIENT)
    prompts = scatter_prompts(engines)
    lengths = [len(keys) for keys in prompts]
    loaded = [load(engines[0], keys) for keys in prompts]
    print(f"loaded {sum(loaded)} of {sum(lengths)} blocks")
    assert loaded == lengths


def spread_with_defaults(places, delay_ms):
    """The default timeouts allow for the round trip, so that a prompt is only missed if a node answers late."""
    _, engines = start(places, [delay_ms, 0, 0])
    late = 0
    for keys in scatter_prompts(engines):
        if load(engines[0], keys) < len(keys):
            late += 1
            wait_until(lambda keys=keys: load(engines[0], keys) == len(keys), f"the prompt of {keys[0]} is loaded")
    print(f"loaded {PROMPTS - late} of {PROMPTS} prompts at the first attempt")


def lease_all(engine, keys):
    """Repeats a lookup until it finds all keys, and returns its lease."""

    def attempt():
        prefix = engine.namespace.lookup(keys, lease=30)
        return prefix.prefix_blocks == len(keys) and prefix.lease_id

    return wait_until(attempt, f"the prompt of {keys[0]} is found")


def hanging_holder(places):
    nodes, engines = start(places, [0, 0, 0], LARGE_BYTES, dram_mib=512)
    memory = kvkeep.Region(256 * LARGE_BYTES)
    memoryview(memory)[:] = bytes(256 * LARGE_BYTES)
    buffers = [memory.slice(n * LARGE_BYTES, LARGE_BYTES) for n in range(256)]
    for blocks, has_copy in itertools.product((4, 256), (False, True)):
        keys = keys_of(f"{blocks}-{has_copy}", blocks)
        engines[1].put(keys)
        lease = lease_all(engines[0], keys)
        if has_copy:
            engines[2].put(keys)
        time.sleep(ADVERTISED_S)
        nodes.processes[1].send_signal(signal.SIGSTOP)
        began = time.monotonic()
        hits = engines[0].namespace.get_into(keys, buffers[:blocks], lease=lease).hits
        print(f"\n  {hits} of {blocks} blocks after {(time.monotonic() - began) * 1e3:.0f} ms", end="")
        nodes.processes[1].send_signal(signal.SIGCONT)
        assert memoryview(memory)[: hits * LARGE_BYTES] == b"".join(map(engines[0].payload, keys[: blocks * has_copy]))


def failover(places):
    """The third node has the blocks. The engine lists all nodes, and the first one fails."""
    nodes, engines = start(places, [0, 0, 0])
    prompts = (keys_of(number, 8) for number in itertools.count())
    stored = [keys for keys in itertools.islice(prompts, 2000) if engines[2].put(keys).all_kept]
    pause, resume = (lambda s=s: nodes.processes[0].send_signal(s) for s in (signal.SIGSTOP, signal.SIGCONT))
    faults = {
        "kill": (lambda: nodes.cut_power([0]), lambda: nodes.start(0)),
        "stop": (pause, resume),
        "partition": (lambda: nodes.hosts.drop(0, "", ""), lambda: nodes.hosts.drop(0)),
    }
    for first, fault in [(first, fault) for first in (nodes.port(0), nodes.endpoint(0)) for fault in faults]:
        if first.startswith("unix:") and fault == "partition":
            continue
        endpoint = ",".join([first, nodes.port(1), nodes.port(2)])
        engine = Engine(endpoint, nodes.token, BLOCK_BYTES, TOKENS_PER_BLOCK, ca_file=nodes.folder / "ca.pem")

        def hits_through(host, engine=engine):
            keys = stored.pop()
            found = engine.namespace.lookup(keys).prefix_blocks == 8 and engine.get(keys) == 8
            route = engine.namespace.describe()["route"]
            return found and route and any(text in route["to"] for text in (f"/{host}/", f"10.77.0.{host + 1}:"))

        wait_until(lambda: hits_through(0), "the engine uses the first node")
        faults[fault][0]()
        began = time.monotonic()
        wait_until(lambda: hits_through(1), "the engine uses the second node", pause=0.02)
        print(f"\n  {first.split(':')[0]}, {fault}: hits again after {time.monotonic() - began:.2f} s", end="")
        faults[fault][1]()
        wait_until(lambda: hits_through(0), "the engine returns to the first node")


def voters(places):
    """Five of seven nodes are lost: two voters at once, and then one after the other."""
    nodes, engines = start(places, [0] * 7)

    def voting(host):
        return [
            int(node["name"].removeprefix("host-"))
            for node in nodes.status(host).get("nodes", [])
            if node["session_log"] != "learner"
        ]

    def can_open(host, name):
        with suppress(kvkeep.Error):
            return engines[host].namespace.sessions.open(name)

    running = set(nodes.hosts.all)
    for step, at_once in enumerate((2, 1, 1, 1)):
        wait_until(lambda: (now := voting(max(running))) and set(now) <= running, "only running nodes vote")
        before = voting(max(running))
        nodes.cut_power(before[:at_once])
        running.difference_update(before[:at_once])
        wait_until(lambda step=step: can_open(max(running), f"step-{step}"), "a session can be opened")
        print(f"\n  {at_once} of {len(before)} voters lost, sessions work on {len(running)} nodes", end="")
