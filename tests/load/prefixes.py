"""The blocks of the load. The bytes of a part follow from its tenant, key and rank, so that every hit has exactly one right value."""

import random
from dataclasses import dataclass, replace
from typing import Self

import kvkeep
from sdk.memories import noise
from stock.messages import Fields
from testbed.sequences import Violation

KIB = 1 << 10
MIB = 1 << 20
BLOCK_TOKENS = 16
WEIGHTS = "1"
_NAMES = {"dtype": "u8", "memory_layout": "load", "hash_algorithm": "sha256", "tokens_per_block": BLOCK_TOKENS}


@dataclass(frozen=True)
class Model:
    """The namespace of a tenant."""

    tenant: str
    part_bytes: int
    ranks: int

    @property
    def name(self) -> str:
        return f"{self.part_bytes // KIB}KiB-tp{self.ranks}"

    def blocks_in(self, size: int) -> int:
        """Returns the number of blocks of which each rank has this many bytes."""
        return max(1, size // self.part_bytes)

    def open(self, client: kvkeep.Client, queues: int = 1) -> kvkeep.Namespace:
        groups = [kvkeep.Group(BLOCK_TOKENS, self.part_bytes, ranks=self.ranks)]
        layout = kvkeep.KvLayout(self.name, groups, tp=self.ranks, **_NAMES)
        namespace = client.namespace(self.name, layout, WEIGHTS, queues=queues)
        assert namespace.ready(60), namespace.describe()["text"]
        return namespace

    def registration(self) -> Fields:
        """Returns the request with which a stock client opens the same namespace."""
        group = {"all": {}, "tokens_per_part": BLOCK_TOKENS, "ranks": self.ranks, "size": {"exact": self.part_bytes}}
        layout = {"model": self.name, "topology": {"tp": self.ranks, "pp": 1, "cp": 1}, "groups": [group], **_NAMES}
        return {"name": self.name, "layout": layout, "weights_id": WEIGHTS}

    def content(self, key: bytes, rank: int) -> bytes:
        return noise(random.Random(f"{self} {key!r} {rank}"), self.part_bytes)

    def verify(self, key: bytes, rank: int, found: bytes) -> None:
        if found != self.content(key, rank):
            raise Violation("wrong byte", f"in rank {rank} of {key!r} in {self}, which begins with {found[:16].hex()}")


@dataclass(frozen=True)
class Prefix:
    name: str
    blocks: int

    @property
    def keys(self) -> list[bytes]:
        return [f"{self.name}/{index}".encode() for index in range(self.blocks)]

    def first(self, blocks: int) -> Self:
        return replace(self, blocks=min(blocks, self.blocks))


def reserved_blocks(namespace: kvkeep.Namespace, prefix: Prefix, rank: int = 0) -> list[int]:
    """Returns the indexes of the blocks that a client is writing. Only a get tells, and this one has no room for their bytes."""
    statuses = namespace.get_into(prefix.keys, [bytearray(1) for _ in prefix.keys], parts=[(0, rank)]).statuses
    return [index for index, status in enumerate(statuses) if status == kvkeep.PENDING]


def token_ids(session: str, count: int) -> list[int]:
    """A session only grows, so its name and length decide its content."""
    return random.Random(session).choices(range(100_000), k=count)
