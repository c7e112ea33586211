"""The engine of one host during a fault. It stores prompts, loads those of the other hosts, and has conversations.

Arguments: the store, the host, the address, the token, and the start and the end on the monotonic clock. Each call is one
line of JSON."""

import itertools
import json
import random
import sys
import threading
import time

from hosts import address

HOSTS = range(3)
BLOCK_BYTES = 32 << 10
TOKENS_PER_BLOCK = 256
BLOCKS = 4
TURNS = 4
STORE_EVERY_S = 0.05
LOAD_EVERY_S = 0.02
TURN_EVERY_S = 0.1
OLDEST_S = 3
NEWEST_S = 0.5
"""The age of the prompts that are loaded."""


def keys_of(name, blocks=BLOCKS):
    return [f"{name}/{block}".encode() for block in range(blocks)]


class KvKeep:
    def __init__(self, _host, endpoint, token):
        from host_engine import Engine

        self.engine = Engine(endpoint, token, BLOCK_BYTES, TOKENS_PER_BLOCK)
        self.get = self.engine.get
        self.sessions = self.engine.namespace.sessions

    def put(self, keys, first=0):
        return self.engine.put(keys, first).all_kept

    def look_up(self, keys):
        return self.engine.namespace.lookup(keys).prefix_blocks

    def turn(self, name, keys, first):
        import kvkeep

        try:
            self.sessions.restore(name) if first else self.sessions.open(name, durability="durable")
            self.put(keys, self.get(keys[:first]))
            self.sessions.append(name, keys[first:], from_block=first)
        except kvkeep.Error:
            return False
        return True


class Mooncake:
    """It has no sessions and no disk here. A turn stores two copies in memory."""

    def __init__(self, host, master, _token):
        from mooncake.store import MooncakeDistributedStore, ReplicateConfig

        self.store = MooncakeDistributedStore()
        self.copies = {count: ReplicateConfig() for count in (1, 2)}
        for count, config in self.copies.items():
            config.replica_num = count
        assert self.store.setup(f"{address(host)}:7100", "P2PHANDSHAKE", 256 << 20, 64 << 20, "tcp", "", master) == 0

    def payload(self, key):
        return random.Random(key).randbytes(1024) * (BLOCK_BYTES // 1024)

    def put(self, keys, copies=1):
        return (
            self.store.put_batch([key.decode() for key in keys], list(map(self.payload, keys)), self.copies[copies])
            == 0
        )

    def look_up(self, keys):
        return len(
            list(
                itertools.takewhile(lambda found: found == 1, self.store.batch_is_exist([key.decode() for key in keys]))
            )
        )

    def get(self, keys):
        blocks = list(itertools.takewhile(bool, self.store.get_batch([key.decode() for key in keys]))) if keys else []
        assert blocks == list(map(self.payload, keys[: len(blocks)]))
        return len(blocks)

    def turn(self, _name, keys, first):
        return self.put(keys[self.get(keys[:first]) :], copies=2)


class Traffic:
    def __init__(self, store, host, start, end):
        self.store = store
        self.host = host
        self.start = start
        self.end = end
        self.draw = random.Random(host)
        self.conversation = 0
        self.blocks = 0

    def timed(self, kind, function, *arguments, **fields):
        began = time.monotonic()
        result = function(*arguments)
        line = {"kind": kind, "at": began, "seconds": time.monotonic() - began, "result": result, **fields}
        sys.stdout.write(json.dumps(line) + "\n")
        sys.stdout.flush()
        return result

    def repeat(self, function, every_s):
        time.sleep(max(0, self.start - time.monotonic()))
        while time.monotonic() < self.end:
            function()
            time.sleep(every_s - (time.monotonic() - self.start) % every_s)

    def prompt(self, host, age_s):
        return f"prompt-{host}-{int((time.monotonic() - self.start - age_s) / STORE_EVERY_S)}"

    def store_prompt(self):
        name = self.prompt(self.host, 0)
        self.timed("put", self.store.put, keys_of(name), name=name)

    def load_prompt(self):
        source = self.draw.choice([host for host in HOSTS if host != self.host])
        name = self.prompt(source, self.draw.uniform(NEWEST_S, OLDEST_S))
        keys = keys_of(name)
        if found := self.timed("lookup", self.store.look_up, keys, source=source, name=name):
            self.timed("get", self.store.get, keys[:found], source=source, name=name)

    def converse(self):
        name = f"chat-{self.host}-{self.conversation}"
        blocks = self.blocks + BLOCKS
        if self.timed("turn", self.store.turn, name, keys_of(name, blocks), self.blocks, name=name, blocks=blocks):
            self.conversation = self.conversation + (blocks == TURNS * BLOCKS)
            self.blocks = blocks % (TURNS * BLOCKS)


def main(store, host, endpoint, token, start, end):
    store = {"KVKeep": KvKeep, "Mooncake": Mooncake}[store](int(host), endpoint, token)
    traffic = Traffic(store, int(host), float(start), float(end))
    work = {traffic.store_prompt: STORE_EVERY_S, traffic.load_prompt: LOAD_EVERY_S, traffic.converse: TURN_EVERY_S}
    threads = [threading.Thread(target=traffic.repeat, args=each) for each in work.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main(*sys.argv[1:])
