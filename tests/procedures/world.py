"""One sequence: the setup that its seed draws, the server, the engine, and the model."""

import itertools
import random
import tempfile
from collections import Counter
from dataclasses import replace
from pathlib import Path

from chat import Chat
from engine import MAX_BLOCK_BYTES, Engine
from guarantees import require
from host import MIB, Host, Settings
from model import TOKENS_PER_BLOCK, Model
from storage import Storage


class World:
    def __init__(self, seed, options):
        self.random = draw = random.Random(seed)
        # Large blocks fill the smallest NVMe tier, and do not fit into the smallest DRAM tier.
        self.is_large = draw.random() < 0.08
        self.block_bytes = MAX_BLOCK_BYTES if self.is_large else draw.choice([2048, 20_000, 65_536])
        self.programs = options.programs
        self.wait_s = options.wait_s
        programs = (draw.random() < 0.25 and options.old_programs) or options.programs
        self.first_settings = Settings(
            programs=programs,
            codec=draw.choice(["auto", "raw", "bf16x3", "bf16x4", "lz4", "zstd-huf"]),
            segment_mib=draw.choice([16, 16, 16, 1024]),
            dram_mib=128 if self.is_large else draw.choice([64, 128]),
            nvme_mib=512 if self.is_large else draw.choice([64, 128, 256]),
            has_archive=draw.random() < 0.7 or options.s3,
            master_keys=(self.new_master_key(),) if draw.random() < 0.5 else (),
            listed_objects=1 if draw.random() < 0.5 and programs == options.programs else None,
        )
        folder = Path(tempfile.mkdtemp(prefix="kvkeep-procedures-"))
        storage = options.bucket.below(folder.name) if options.s3 else Storage(str(folder), folder).below("archive")
        self.host = Host(folder, storage)
        self.chat = Chat(self.host.endpoint)
        self.conversations = {}  # The gateway's ids are random, so they are drawn by their numbers.
        self.engine = Engine(self.host.endpoint, self.block_bytes)
        self.model = Model()
        self.numbers = itertools.count(1)
        self.blocks_made = 0
        self.was_full = False
        self.story = []
        self.outcomes = Counter()

    @property
    def settings(self):
        return self.host.settings

    def tell(self, text):
        self.story.append(f"    {text}")

    def count(self, outcome):
        self.tell(f"-> {outcome}")
        self.outcomes[outcome] += 1

    def chance(self, probability):
        return self.random.random() < probability

    def pick(self, *groups):
        """Draws from the first group that has a member, and sometimes from the last one."""
        group = groups[-1] if self.chance(0.25) else next(filter(None, groups))
        return self.random.choice(sorted(group, key=lambda name: self.conversations.get(name, name)))

    def new_master_key(self):
        return self.random.randbytes(32).hex()

    def new_name(self, is_private=False):
        name = f"session-{next(self.numbers):02}"
        if is_private:
            self.model.private.add(name)
        return name

    def new_conversation(self, name):
        self.conversations[name] = self.new_name()
        return name

    def next_turn(self, state):
        """Adds whole blocks and their token ids, and often the ids of an incomplete block."""
        blocks = self.random.randint(1, 2 if self.is_large else 6)
        self.blocks_made += blocks
        keys = tuple(self.random.randbytes(16) for _ in range(blocks))
        tokens = (len(state.keys) + blocks) * TOKENS_PER_BLOCK + self.random.choice([0, 1, 9]) - len(state.tokens)
        return state.extended(keys, tuple(self.random.getrandbits(18) for _ in range(tokens)))

    def is_tight(self, nvme_mib=None):
        """Whether durable blocks, with garbage and unusable ends of segments, may fill the NVMe tier."""
        return self.blocks_made * self.block_bytes > (nvme_mib or self.settings.nvme_mib) * MIB // 3

    def is_full(self, refusal):
        """Whether a lack of space justifies a refusal."""
        is_full = self.is_tight() and any(word in str(refusal) for word in ("full", "space", "not completely cached"))
        self.was_full |= is_full
        return is_full

    def stop(self, kill=False):
        self.tell("kill -9" if kill else "stop")
        self.engine.disconnect()
        self.host.stop(kill)

    def try_start(self, *flags, **changes):
        """Returns None, or the reason of the refusal."""
        refusal = self.host.start(replace(self.settings, **changes), *flags)
        shown = {name: len(value) if name == "master_keys" else value for name, value in changes.items()}
        self.tell(" ".join(["start", *flags, *(f"{name}={value}" for name, value in shown.items())]))
        if refusal:
            self.tell(f"refused: {refusal}")
        return refusal

    def start(self, *flags, **changes):
        refusal = self.try_start(*flags, **changes)
        require(refusal is None, "the server starts", refusal)

    def ctl(self, *arguments):
        reply = self.host.ctl(*arguments)
        self.tell(reply if reply.code else reply.command)
        return reply
