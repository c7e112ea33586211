"""One round: engines on all hosts append to durable sessions and look up each other's prompts, until a disk is lost.
Prints its result as JSON. `rounds.py` runs this in new namespaces, so that no process or link outlives it."""

import json
import random
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

import kvkeep
from host_engine import Engine, keys_of
from hosts import TIMEOUT_S, Hosts, wait_until
from nodes import Nodes

HOSTS = range(3)
BLOCK_BYTES = 32 << 10
TOKENS_PER_BLOCK = 512
BLOCKS_PER_TURN = 2
DELAYS_MS = (0, 6, 40)
LOSS_PERCENT = 5
WRITERS_PER_HOST = 2
MAX_TURNS = 3
PROMPTS = 30
MIN_SESSIONS = 20
"""The disk is not lost before this many sessions are acknowledged, so that a slow round proves something, too."""


def connect(nodes, host):
    patient = {"deadline": TIMEOUT_S, "liveness_timeout": 10}
    return Engine(nodes.endpoint(host), nodes.token, BLOCK_BYTES, TOKENS_PER_BLOCK, **patient)


def tokens_of(name, blocks):
    first = random.Random(name).randrange(1 << 30)
    return range(first, first + blocks * TOKENS_PER_BLOCK)


class Traffic:
    def __init__(self, seed, engines):
        self.seed = seed
        self.engines = engines
        self.ended = threading.Event()
        self.acknowledged = {}
        """The number of blocks of each session."""
        self.appends = []
        self.failures = []
        for host, engine in enumerate(engines):
            for prompt in range(PROMPTS):
                engine.put(keys_of(f"prompt-{host}-{prompt}", BLOCKS_PER_TURN))
        work = [(self.look_up, host) for host in HOSTS]
        work += [(self.write, writer) for writer in range(WRITERS_PER_HOST * len(HOSTS))]
        for function, number in work:
            threading.Thread(target=function, args=(number,), daemon=True).start()

    def look_up(self, host):
        draw = random.Random(f"{self.seed}/{host}")
        while not self.ended.wait(0.03):
            other = draw.choice([other for other in HOSTS if other != host])
            self.engines[host].namespace.lookup(keys_of(f"prompt-{other}-{draw.randrange(PROMPTS)}", BLOCKS_PER_TURN))

    def write(self, writer):
        draw = random.Random(f"{self.seed}/writer/{writer}")
        number = 0
        while not self.ended.wait(0.05):
            number += 1
            try:
                self.converse(f"chat-{writer}-{number}", writer % len(HOSTS), draw)
            except kvkeep.Error as error:
                if not self.ended.is_set():
                    self.failures.append(str(error))

    def converse(self, name, host, draw):
        self.engines[host].namespace.sessions.open(name, durability="durable")
        for first in range(0, draw.randint(1, MAX_TURNS) * BLOCKS_PER_TURN, BLOCKS_PER_TURN):
            engine = self.engines[host]
            blocks = first + BLOCKS_PER_TURN
            token = first * TOKENS_PER_BLOCK
            keys = keys_of(name, blocks)
            engine.put(keys, first)
            token_ids = tokens_of(name, blocks)[token:]
            engine.namespace.sessions.append(
                name, keys[first:], from_block=first, token_ids=token_ids, from_token=token
            )
            self.acknowledged[name] = blocks
            self.appends.append(name)
            # Some conversations continue on another host.
            host = draw.choice([host, host, *HOSTS])


def is_whole(engine, name, blocks):
    """Whether all acknowledged blocks and token ids can be read. Wrong ones are an error."""
    keys = keys_of(name, blocks)
    tokens = list(tokens_of(name, blocks))
    with suppress(kvkeep.Error):
        engine.namespace.sessions.restore(name)
        ids = list(engine.namespace.sessions.tokens(name, count=len(tokens)).ids)
        if engine.get(keys) == blocks and len(ids) == len(tokens):
            assert ids == tokens, f"{name} has wrong token ids"
            return True
    return False


def run(seed, programs, folder, memory):
    draw = random.Random(seed)
    delay_ms = DELAYS_MS[seed % len(DELAYS_MS)]
    slow = draw.sample(HOSTS, draw.randint(1, len(HOSTS)))
    hosts = Hosts(folder, [delay_ms * (host in slow) for host in HOSTS])
    nodes = Nodes(hosts, programs, folder, memory)
    nodes.start_all()
    engines = [connect(nodes, host) for host in HOSTS]
    hosts.set_loss(LOSS_PERCENT)
    traffic = Traffic(seed, engines)
    wait_until(lambda: len(traffic.acknowledged) >= MIN_SESSIONS, "sessions are acknowledged")
    time.sleep(draw.uniform(0, 3))

    lost_host = draw.choice(HOSTS)
    others = [host for host in HOSTS if host != lost_host]
    # If the others lose their DRAM, too, only their disks count.
    restarted = others if draw.random() < 0.5 else []
    traffic.ended.set()
    nodes.cut_power([lost_host, *restarted])
    nodes.lose_disk(lost_host)
    hosts.set_loss(0)
    for host in restarted:
        nodes.start(host)
    reader = draw.choice(others)
    wait_until(lambda: nodes.status(reader).get("state") == "degraded", "the others have a majority")
    engine = connect(nodes, reader)
    acknowledged = dict(traffic.acknowledged)
    lost = list(acknowledged)
    # A read can miss while the nodes find each other again.
    for pause in (0, 2, 5):
        time.sleep(pause if lost else 0)
        lost = [name for name in lost if not is_whole(engine, name, acknowledged[name])]
    counts = {"sessions": len(acknowledged), "appends": len(traffic.appends), "lost": len(lost)}
    return {"delay_ms": delay_ms, **counts, "failures": traffic.failures}


if __name__ == "__main__":
    print(json.dumps(run(int(sys.argv[1]), *map(Path, sys.argv[2:]))), flush=True)
