"""Moves a data folder back and forth between this host's server and one for aarch64:   moves.py KVKEEPD

Each server reads all that its predecessors stored, and adds a session of its own.
"""

import sys
from itertools import product

import kvkeep
import numpy as np
from testbed import Kvkeepd, seeds, sizes

BLOCKS = 12
BLOCK_BYTES = 75_000
TOKENS = 16
LAYOUT = kvkeep.KvLayout(
    "model",
    [kvkeep.Group(TOKENS, BLOCK_BYTES)],
    dtype="bf16",
    memory_layout="test",
    hash_algorithm="sha256",
    tokens_per_block=TOKENS,
)
CODECS = ["bf16x3", "bf16x3", "bf16x4", "bf16x4", "raw"]
"""One for each turn."""


class MovingServer(Kvkeepd):
    is_arm = False

    def command(self) -> list[object]:
        native, *flags = super().command()
        return [sys.argv[1] if self.is_arm else native, *flags]


class Conversation:
    def __init__(self, name: str, rng: np.random.Generator) -> None:
        self.name = name
        self.keys = [rng.bytes(32) for _ in range(BLOCKS)]
        self.tokens = rng.integers(200_000, size=BLOCKS * TOKENS).tolist()
        values = rng.standard_normal((BLOCKS, BLOCK_BYTES // 2), np.float32)
        self.blocks = [block.tobytes() for block in (values.view(np.uint32) >> 16).astype(np.uint16)]

    def store(self, namespace: kvkeep.Namespace) -> None:
        namespace.sessions.open(self.name, durability="durable")
        namespace.put_from(self.keys, self.blocks)
        namespace.sessions.append(self.name, self.keys, from_block=0, token_ids=self.tokens)

    def compare(self, namespace: kvkeep.Namespace) -> None:
        loaded = [bytearray(BLOCK_BYTES) for _ in self.keys]
        result = namespace.get_into(self.keys, loaded)
        assert result.hits == BLOCKS and loaded == self.blocks, (self.name, result)
        assert list(namespace.sessions.tokens(self.name).ids) == self.tokens, self.name


def move(rng: np.random.Generator, begins_on_arm: bool, is_encrypted: bool) -> None:
    with MovingServer(*sizes("64MiB", "1GiB"), "--listen", "off") as server:
        settings = server.folder / "settings.toml"
        key = server.folder / "key"
        stored = []
        key.touch(0o600)
        key.write_text(rng.bytes(32).hex())
        for turn, codec in enumerate(CODECS):
            server.is_arm = (turn % 2 == 0) == begins_on_arm
            settings.write_text(f'nvme.codec = "{codec}"')
            server.start("--config", settings, *(["--key-file", key] if is_encrypted else []))
            client = kvkeep.Client(server.endpoint, deadline=60, liveness_timeout=60)
            with client.namespace("chat", LAYOUT, weights_id="weights") as namespace:
                namespace.ready(60)
                for conversation in stored:
                    conversation.compare(namespace)
                stored.append(Conversation(f"turn-{turn}", rng))
                stored[-1].store(namespace)
            stats = server.ctl("codec", "stats")
            assert (stats["instructions"] == "neon") == server.is_arm, stats
            parts = {each["codec"]: each["parts"] for each in stats["codecs"]}
            assert parts[codec] >= BLOCKS * CODECS[: turn + 1].count(codec), stats
            # The folder moves in each direction after a crash, and then after a clean stop.
            if turn >= 2:
                assert server.stop() == 0
            server.lose_memory()


for seed, begins_on_arm, is_encrypted in product(seeds(1), [False, True], [False, True]):
    move(np.random.default_rng(seed), begins_on_arm, is_encrypted)
    print(f"the folder has moved {len(CODECS) - 1} times: {seed=} {begins_on_arm=} {is_encrypted=}", flush=True)
