"""Messages between the connectors of the scheduler and of the workers. vLLM pickles them."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata, KVConnectorWorkerMetadata

from ..comparison import Sketch
from ..hints import SessionHints


@dataclass(slots=True)
class Blocks:
    """Blocks of a prefix, and where they are in vLLM's KV memory.

    `keys`: keys of `key_len` bytes, one after the other. `ids`: for each of `Shape.lanes`, vLLM's block id per key. -1: the group has no
    block that ends there (its blocks are larger), or the block is not needed (it is outside of the sliding window, or an older state).
    """

    keys: bytes
    key_len: int
    ids: tuple[list[int], ...]

    def __len__(self) -> int:
        return len(self.keys) // self.key_len

    def key(self, index: int) -> bytes:
        return self.keys[index * self.key_len : (index + 1) * self.key_len]


@dataclass(slots=True)
class Load:
    """Load these blocks. The request waits for them."""

    request_id: str
    blocks: Blocks
    input_tokens: int
    hints: SessionHints
    us_per_token: int
    """Microseconds that the engine needs to compute a token. 0: unknown."""
    traceparent: str = ""


@dataclass(slots=True)
class Save:
    """Save these blocks. `parent`: key of the block before them. `first`: index of the first block in its prefix."""

    job: int
    request_id: str
    blocks: Blocks
    parent: bytes | None
    first: int
    input_tokens: int
    hints: SessionHints
    traceparent: str = ""
    is_checkpoint: bool = False
    """These are windows or recurrent states of blocks whose other parts are in another save."""

    def cut(self, first: int, end: int) -> Save:
        """Returns the save of some of these blocks."""
        blocks, size = self.blocks, self.blocks.key_len
        some = Blocks(blocks.keys[first * size : end * size], size, tuple(ids[first:end] for ids in blocks.ids))
        return replace(self, blocks=some, parent=blocks.key(first - 1) if first else self.parent, first=self.first + first)


@dataclass(slots=True)
class Step(KVConnectorMetadata):
    """The work of one step of the engine."""

    loads: list[Load] = field(default_factory=list)
    saves: list[Save] = field(default_factory=list)
    fences: list[int] = field(default_factory=list)
    """Save jobs whose blocks are reused in this step. They must end before the step begins."""
    idle: bool = False
    """Nothing is computed in this step, so a worker can wait for running transfers."""
    cuts: list[str] = field(default_factory=list)
    """Requests whose loads end with what has arrived."""
    loads_at_once: bool = False
    """No running step uses the blocks of the loads."""
    probe: dict[int, int] | None = None
    """By vLLM's number of each group with attention, the id of the last block of the probe, which this step completes."""
    fail_loads: bool = False
    """The weights have changed, so running loads bring blocks of the former ones."""


@dataclass(slots=True)
class Saved:
    """The result of a save job on one worker."""

    stored: int
    """Number of blocks before the first failure that are stored now."""
    abandoned: bool
    """The save was cancelled, because the engine reused its blocks."""
    not_finite: bool = False
    """A block contains NaN or infinity, so another attempt would fail too."""


@dataclass(slots=True)
class WorkerReport(KVConnectorWorkerMetadata):
    """Results of one worker since its last report, or the aggregated results of all workers."""

    saved: dict[int, list[Saved]] = field(default_factory=dict)
    """By job, one entry per worker that has finished it."""
    doubtful: Counter[int] = field(default_factory=Counter)
    """Blocks to which the server can still write, because a load was cancelled during a copy; with the number of workers."""
    settled: Counter[int] = field(default_factory=Counter)
    """Blocks that were doubtful and are safe again; with the number of workers."""
    loaded: list[tuple[str, float]] = field(default_factory=list)
    """For each load that has ended, its request and the seconds for which it has occupied the worker."""
    failures: dict[str, str] = field(default_factory=dict)
    """The miss reason of each request whose load has failed."""
    probes: list[Sketch | None] = field(default_factory=list)
    """One for each worker that has read the probe. None: other workers store its values."""

    def aggregate(self, other: KVConnectorWorkerMetadata) -> KVConnectorWorkerMetadata:
        assert isinstance(other, WorkerReport)
        for job, ends in other.saved.items():
            self.saved.setdefault(job, []).extend(ends)
        self.doubtful += other.doubtful
        self.settled += other.settled
        self.loaded += other.loaded
        self.failures = other.failures | self.failures
        self.probes += other.probes
        return self

    def __bool__(self) -> bool:
        return bool(self.saved or self.doubtful or self.settled or self.loaded or self.failures or self.probes)
