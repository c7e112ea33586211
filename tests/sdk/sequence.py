"""One client with two namespaces. Its seed decides its steps, and after each of them it compares all of its memory.

The content of a block follows from its namespace, weights and key, and all namespaces use the same keys. So a hit has exactly one right
value, whatever the server has lost in between.
"""

import random
import time
from collections import Counter
from dataclasses import dataclass

import kvkeep
from testbed import eventually
from testbed.sequences import Violation

from .memories import BLOCKS, HOST_KINDS, Memory, noise, open_gpu
from .rounds import BRIEF_SECONDS, FORGETTING_SECONDS, PHASES, namespace_name

STEPS = {"put": 8, "get": 8, "close": 2, "close_all": 2, "allocate": 2, "lease": 1, "map": 1, "change_weights": 0.5}
BLOCK_BYTES = {8 << 10: 12, 64 << 10: 3, 512 << 10: 1}
"""With the larger sizes, the SDK itself copies between the heap and the server's slots."""
TRANSIENT = {"unreachable", "late", "restart", "throttled", "expired", "io"}
"""A get is repeated until it hits, or misses for another reason than these."""
MAX_MEMORIES = 4
MAX_MAPPED = 2
PATIENT_SECONDS = 20
RECOVERY_SECONDS = 120


@dataclass
class Model:
    name: str
    weights: int = 0
    keys: int = 0
    """The number of keys that were put."""
    namespace: kvkeep.Namespace | None = None


def weighted(draw: random.Random, weights: dict):
    return draw.choices(list(weights), list(weights.values()))[0]


class Sequence:
    def __init__(self, seed: int, number: int, socket: str, address: str) -> None:
        self.counts = Counter()
        self.journal = []
        self._draw = draw = random.Random(f"{seed} {number}")
        self._block_bytes = weighted(draw, BLOCK_BYTES)
        self._gpu = open_gpu(self._block_bytes) if draw.random() < 0.2 else None
        endpoint, transport = weighted(draw, {(socket, "socket"): 5, (address, "fastest"): 4, (address, "port"): 1})
        self._client = kvkeep.Client(endpoint, transport=transport, liveness_timeout=PATIENT_SECONDS)
        self._models = [Model(namespace_name(number, model)) for model in range(2)]
        self._memories = []
        self._lease = None
        self._mapped = []
        self._phase = 0
        for _ in range(2):
            self.allocate(self._models[0])

    def run_phase(self) -> None:
        self._phase += 1
        self.journal.append(f"| phase {self._phase}:")
        for _ in range(self._draw.randint(3, 7)):
            step = weighted(self._draw, STEPS)
            model = self._draw.choice(self._models)
            self.journal.append(step)
            getattr(self, step)(model)
            self._check()
            self.counts[f"steps: {step}"] += 1
        if self._phase == PHASES:
            # Whatever the server still does for abandoned calls must not arrive either.
            self.close_all(self._models[0])
            self._check()

    def put(self, model: Model) -> None:
        places = self._places()
        keys = [b"%d" % (model.keys + n) for n in range(len(places))]
        model.keys += len(keys)
        for key, (memory, block) in zip(keys, places, strict=True):
            memory.write(block, self._content(model, key))
        namespace = self._open(model)
        buffers = [memory.buffer(block) for memory, block in places]

        def attempt(call: kvkeep.Call) -> bool:
            outcomes = namespace.put_from(keys, buffers, unordered=True, call=call).outcomes
            self._settle(namespace)
            return kvkeep.REFUSED not in outcomes

        self._repeat(namespace, attempt, "a put is accepted")
        # A restart could hide a wrong block before a later step gets it.
        for key in keys:
            stored = bytearray(self._block_bytes)
            if namespace.get_into([key], [stored]).hits:
                self.counts["blocks: read back"] += 1
                if stored != self._content(model, key):
                    raise Violation("wrong byte", f"the put has stored other bytes as {key!r}")
            self._settle(namespace)

    def get(self, model: Model) -> None:
        places = self._places()
        keys = self._recent_keys(model, len(places))
        lease = self._lease if self._draw.random() < 0.2 else None
        namespace = self._open(model)
        buffers = [memory.buffer(block) for memory, block in places]

        def attempt(call: kvkeep.Call) -> bool:
            nonlocal lease
            got = namespace.get_into(keys, buffers, lease=lease, call=call)
            lease = None
            self._settle(namespace)
            for key, (memory, block), status in zip(keys, places, got.statuses, strict=True):
                if status == kvkeep.HIT:
                    memory.expect(block, self._content(model, key))
                    self.counts[f"hits: {memory.kind}"] += 1
                else:
                    # The memory of a miss is undefined.
                    memory.write(block, bytes(self._block_bytes))
            self._check()
            return TRANSIENT.isdisjoint(kvkeep.REASONS[code] for code in got.reasons)

        self._repeat(namespace, attempt, "a get is answered")

    def close(self, model: Model) -> None:
        if model.namespace:
            model.namespace.close()
            model.namespace = None

    def close_all(self, _: Model) -> None:
        """Stays away for longer than the server remembers an instance."""
        for model in self._models:
            self.close(model)
        time.sleep(FORGETTING_SECONDS)

    def allocate(self, _: Model) -> None:
        """Frees a memory if there are too many, whose address the next one may get."""
        if len(self._memories) == MAX_MEMORIES:
            del self._memories[self._draw.randrange(MAX_MEMORIES)]
        kind = self._draw.choice(HOST_KINDS + ["gpu"] * 3 * bool(self._gpu))
        self._memories.append(Memory(kind, self._block_bytes, self._gpu, self._draw))

    def lease(self, model: Model) -> None:
        """Later gets name the lease, also when it has long ended."""
        seconds = self._draw.choice([0.05, 30])
        self._lease = self._open(model).lookup(self._recent_keys(model, 2), lease=seconds).lease_id

    def map(self, model: Model) -> None:
        """Later steps read the blocks in place, also when their server has long ended."""
        keys = self._recent_keys(model, 2)
        seconds = self._draw.choice([0.05, 30])
        found = self._open(model).lookup_mapped(kvkeep.Query(keys, lease=seconds))
        parts = [(part.data, self._content(model, keys[part.item])) for part in found.parts if part.data]
        self._mapped = [*self._mapped, parts][-MAX_MAPPED:]
        self.counts["hits: mapped"] += len(parts)

    def change_weights(self, model: Model) -> None:
        namespace = self._open(model)
        model.weights += 1
        model.keys = 0

        def attempt(call: kvkeep.Call) -> bool:
            try:
                return namespace.update_weights(str(model.weights), call=call)
            except kvkeep.Error as error:
                # The server is starting, or has lost the namespace in the middle of the call.
                if error.kind not in ("unavailable", "unknown_namespace"):
                    raise
                return False

        self._repeat(namespace, attempt, "the weights change")

    def _open(self, model: Model) -> kvkeep.Namespace:
        if not model.namespace:
            groups = [kvkeep.Group(16, self._block_bytes)]
            layout = kvkeep.KvLayout(
                "m", groups, dtype="u8", memory_layout="l", hash_algorithm="h", tokens_per_block=16
            )
            model.namespace = self._client.namespace(model.name, layout, str(model.weights))
            self.counts["steps: open"] += 1
            self._repeat(
                model.namespace, lambda call: model.namespace.ready(call.deadline), "the namespace is registered"
            )
        return model.namespace

    def _places(self) -> list[tuple[Memory, int]]:
        """Draws blocks of one memory, or of several. A call cannot mix a GPU with the host."""
        memories = [self._draw.choice(self._memories)]
        if self._draw.random() < 0.25:
            is_on_gpu = memories[0].kind == "gpu"
            memories = [memory for memory in self._memories if (memory.kind == "gpu") == is_on_gpu]
        places = [(memory, block) for memory in memories for block in range(BLOCKS)]
        places = self._draw.sample(places, self._draw.choice([1, 2, BLOCKS]))
        self.journal.append(f"({', '.join(memory.kind for memory, _ in places)})")
        return places

    def _recent_keys(self, model: Model, count: int) -> list[bytes]:
        end = max(model.keys, count)
        return [b"%d" % n for n in self._draw.sample(range(max(0, end - 2 * BLOCKS), end), count)]

    def _content(self, model: Model, key: bytes) -> bytes:
        return noise(random.Random(f"{model.name} {model.weights} {key}"), self._block_bytes)

    def _check(self) -> None:
        for memory in self._memories:
            memory.check()
        for parts in self._mapped:
            for data, content in parts:
                if bytes(data) != content and data.is_still_there():
                    raise Violation("wrong byte", "a mapped block has other bytes, and claims to be still there")

    def _settle(self, namespace: kvkeep.Namespace) -> None:
        eventually(namespace.settle, RECOVERY_SECONDS, "no memory is in doubt")

    def _repeat(self, namespace: kvkeep.Namespace, attempt, what: str) -> None:
        """A brief first attempt is abandoned during a pause. The others are patient, so that they succeed on a busy machine."""
        if attempt(kvkeep.Call(deadline=weighted(self._draw, {BRIEF_SECONDS: 1, PATIENT_SECONDS: 2}))):
            return
        self.counts["calls: repeated"] += 1
        try:
            eventually(lambda: attempt(kvkeep.Call(deadline=PATIENT_SECONDS)), RECOVERY_SECONDS, what, every=0.2)
        except AssertionError:
            self.journal.append(namespace.describe()["text"])
            raise
