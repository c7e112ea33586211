"""The model of a namespace's contents: what a call may find, and what it must find.

All tenants use the same keys and session ids, but other bytes and token ids, so that any confusion shows."""

import random
import zlib
from dataclasses import dataclass, field

from stock.messages import Fields, Message

TOKENS_PER_BLOCK = 4
LARGE = "L"
LARGE_BYTES = (4 << 20) + 70_000
SMALL_BYTES = [1, 100, 4096, 5000, 65536, 70_000]
LAYOUT = {
    "model": "m",
    "dtype": "bf16",
    "memory_layout": "x",
    "hash_algorithm": "sha256",
    "tokens_per_block": TOKENS_PER_BLOCK,
    "topology": {"canonical": True, "tp": 1, "pp": 1, "cp": 1},
    "groups": [{"all": {}, "tokens_per_part": TOKENS_PER_BLOCK, "ranks": 1, "size": {"up_to": LARGE_BYTES}}],
}


def keys_of(prompt: str) -> list[bytes]:
    """A prompt is written with one letter for each block, and a block's key is the prompt up to it."""
    return [prompt[: end + 1].encode() for end in range(len(prompt))]


def leading(keys: list[bytes], among: set[bytes]) -> int:
    return next((index for index, key in enumerate(keys) if key not in among), len(keys))


@dataclass
class Session:
    prompt: str = ""
    blocks: int = 0
    """The session has at least this many."""
    saved: set[str] = field(default_factory=set)
    """Each of these prompts begins the session or one of its branches."""
    keys: set[bytes] = field(default_factory=set)
    """The blocks that the session and its branches must keep."""

    def save(self, prompt: str, blocks: int, replace: bool) -> None:
        if replace:
            self.saved.clear()
            self.keys.clear()
        if replace or not self.prompt.startswith(prompt):
            self.prompt = prompt
            self.blocks = blocks
        self.saved.add(prompt)
        self.keys.update(keys_of(prompt)[:blocks])


@dataclass
class Namespace:
    tenant: str
    name: str
    handle: Message
    sessions: dict[str, Session] = field(default_factory=dict)
    prompts: list[str] = field(default_factory=list)
    """Those that anybody has tried to put, with or without the right."""
    possible: set[bytes] = field(default_factory=set)
    """No other block may be found."""
    stored: set[bytes] = field(default_factory=set)
    durable: set[bytes] = field(default_factory=set)

    def block(self, key: bytes) -> bytes:
        draw = random.Random(f"{self.tenant} {self.name} {key!r}")
        return draw.randbytes(LARGE_BYTES if key.endswith(LARGE.encode()) else draw.choice(SMALL_BYTES))

    def token_ids(self, prompt: str) -> list[int]:
        return [
            zlib.crc32(f"{self.tenant} {letter} {n}".encode()) for letter in prompt for n in range(TOKENS_PER_BLOCK)
        ]

    def session_name(self, session_id: str) -> Fields:
        return {"handle": self.handle, "session_id": session_id}

    def put(self, keys: list[bytes], is_durable: bool) -> None:
        self.possible.update(keys)
        self.stored.update(keys)
        if is_durable:
            self.durable.update(keys)

    def lose_memory(self) -> None:
        self.stored &= self.durable

    def required(self, is_node_down: bool) -> set[bytes]:
        """Returns the blocks that every node must find. Only those of durable sessions are on two nodes."""
        copied = {key for session in self.sessions.values() for key in session.keys}
        return copied if is_node_down else copied | self.stored
