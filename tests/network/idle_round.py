"""One round: engines on all hosts append to, read and delete a few sessions that leave for an S3 server whenever they pause, while nodes
are killed and cut off from each other and from that server. Prints its result as JSON. `rounds.py` runs this in new namespaces."""

import json
import random
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

import kvkeep
from host_engine import Engine, keys_of
from hosts import Hosts, address, shell, wait_until
from nodes import Nodes
from testbed.minio import Minio

HOSTS = range(3)
BLOCK_BYTES = 4 << 10
TOKENS_PER_BLOCK = 16
CLIENTS = 12
FAULT_SECONDS = 12
S3 = "10.77.0.200"
SETTINGS = """
[archive]
url = "s3://kvkeep/idle"
delay_ms = 0
list_interval_ms = 1000
listed_objects = {listed_objects}
idle_blocks_ms = 1
idle_ms = {idle_ms}
requests_per_s = 1000
"""


def tokens_of(name, blocks):
    first = random.Random(name).randrange(1 << 30)
    return list(range(first, first + blocks * TOKENS_PER_BLOCK))


class Client:
    """The only user of its sessions, so it knows what each may contain. A call without an answer can take effect at any later time."""

    def __init__(self, seed, engines):
        self.draw = random.Random(seed)
        self.engines = engines
        self.seed = seed
        self.lengths = {}
        """The acknowledged and the attempted number of blocks of each session."""
        self.maybe_deleted = set()
        self.deleted = set()
        self.appends = 0
        self.failures = []
        self.violations = []

    def run(self, ended):
        name = None
        while not ended.wait(self.draw.choice([0.05, 1.3, 1.8, 2.4])):
            if name is None or name in self.maybe_deleted | self.deleted:
                name = f"{self.seed}-{len(self.lengths)}"
                self.lengths[name] = None
            engine = self.draw.choice(self.engines)
            action = self.draw.random()
            try:
                if action < 0.6 or self.lengths[name] is None:
                    self.append(engine, name)
                elif action < 0.9:
                    self.check(engine, self.draw.choice(list(self.lengths)), with_blocks=False)
                else:
                    self.maybe_deleted.add(name)
                    engine.namespace.sessions.delete(name)
                    self.deleted.add(name)
            except kvkeep.Error as error:
                self.failures.append(str(error))

    def append(self, engine, name):
        session, created = engine.namespace.sessions.open(name, durability="durable")
        least, most = self.lengths[name] or (0, 0)
        if not least <= session.blocks <= most or (created and self.lengths[name]):
            self.violations.append(f"{name} opens with {session.blocks} of {least} blocks, created: {created}")
        first = session.blocks
        self.lengths[name] = (first, max(most, first + 1))
        keys = keys_of(name, first + 1)
        token = first * TOKENS_PER_BLOCK
        engine.put(keys, first)
        ids = tokens_of(name, first + 1)[token:]
        engine.namespace.sessions.append(name, keys[first:], from_block=first, token_ids=ids, from_token=token)
        self.lengths[name] = (first + 1, max(most, first + 1))
        self.appends += 1

    def check(self, engine, name, with_blocks):
        sessions = engine.namespace.sessions
        try:
            ids = list(sessions.tokens(name).ids)
        except kvkeep.Error as error:
            if error.kind != "unknown_session":
                raise
            if self.lengths[name] and name not in self.maybe_deleted:
                self.violations.append(f"{name} is lost")
            return
        blocks = len(ids) // TOKENS_PER_BLOCK
        least, most = self.lengths[name] or (0, 0)
        if name in self.deleted:
            self.violations.append(f"{name} has returned after its deletion")
        elif ids != tokens_of(name, blocks) or blocks > most:
            self.violations.append(f"{name} has wrong token ids")
        elif with_blocks and name not in self.maybe_deleted:
            # Before the faults have ended, the nodes with the token ids can be away.
            sessions.restore(name)
            if blocks < least or engine.get(keys_of(name, blocks)) < blocks:
                self.violations.append(f"{name} has lost some of its {least} blocks")

    def check_all(self, engine):
        def is_checked(name):
            with suppress(kvkeep.Error):
                self.check(engine, name, with_blocks=True)
                return True
            return False

        for name in self.lengths:
            wait_until(lambda name=name: is_checked(name), f"{name} can be read")


def moves(nodes, host):
    """Returns how often sessions or their blocks have left and returned since the start of a node."""
    status = nodes.status(host, of="archive")
    return status.get("departures", 0), status.get("returns", 0)


def run(seed, programs, folder, memory):
    draw = random.Random(seed)
    hosts = Hosts(folder, [0] * len(HOSTS))
    shell("ip link set lo up")
    s3 = Minio(memory / "s3", S3).start()
    settings = SETTINGS.format(listed_objects=draw.choice([1, 1, 10000]), idle_ms=draw.choice([1, 900]))
    nodes = Nodes(hosts, programs, folder, memory, settings, s3.variables)
    nodes.start_all()
    options = {"deadline": 3, "liveness_timeout": 3}
    engines = [Engine(nodes.endpoint(host), nodes.token, BLOCK_BYTES, TOKENS_PER_BLOCK, **options) for host in HOSTS]
    clients = [Client(f"chat-{seed}-{number}", engines) for number in range(CLIENTS)]
    ended = threading.Event()
    threads = [threading.Thread(target=client.run, args=(ended,), daemon=True) for client in clients]
    for thread in threads:
        thread.start()
    wait_until(lambda: any(moves(nodes, host)[0] for host in HOSTS), "sessions leave", pause=0.5)

    counts = []
    kills = 0
    partitions = 0
    end = time.monotonic() + FAULT_SECONDS
    while time.monotonic() < end or not (kills and partitions):
        host = draw.choice(HOSTS)
        pause = draw.uniform(0.3, 3)
        if draw.random() < 0.5:
            victims = list(HOSTS) if draw.random() < 0.2 else [host]
            counts += [moves(nodes, victim) for victim in victims]
            nodes.cut_power(victims)
            time.sleep(pause / 3)
            for victim in victims:
                nodes.start(victim)
            kills += len(victims)
        else:
            other = draw.choice([S3, address(draw.choice([h for h in HOSTS if h != host])), "10.77.0.0/25"])
            hosts.drop(host, f"ip saddr {other}", draw.choice([None, f"ip daddr {other}"]))
            time.sleep(pause)
            hosts.drop(host)
            partitions += 1
        time.sleep(draw.uniform(0.5, 2))
    ended.set()
    for thread in threads:
        thread.join()
    wait_until(lambda: all(nodes.status(host).get("state") == "ok" for host in HOSTS), "the cluster is OK", pause=0.5)
    for client in clients:
        client.check_all(draw.choice(engines))
    counts += [moves(nodes, host) for host in HOSTS]
    violations = [violation for client in clients for violation in client.violations]
    return {
        "delay_ms": 0,
        "sessions": sum(len(client.lengths) for client in clients),
        "appends": sum(client.appends for client in clients),
        "deleted": sum(len(client.deleted) for client in clients),
        "kills": kills,
        "partitions": partitions,
        "departures": sum(left for left, _ in counts),
        "returns": sum(returned for _, returned in counts),
        "lost": len(violations),
        "failures": violations + [failure for client in clients for failure in client.failures],
    }


if __name__ == "__main__":
    print(json.dumps(run(int(sys.argv[1]), *map(Path, sys.argv[2:]))), flush=True)
