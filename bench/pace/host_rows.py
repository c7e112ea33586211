"""The rows of the benchmark of a whole host, the stores that compete in them, and the case that measures one."""

from __future__ import annotations

import gc
import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from .host import Host
from .host_traffic import Documents, Recorded
from .machine import Way
from .rig import Rig
from .router import Router
from .specs import GPU_TOKENS, LLAMA_8B, Capacity, Hardware, Model
from .stores import Settings, Store
from .workloads import percentile

ENGINES = 8
HARDWARE = Hardware(disk_read=12e9, disk_write=6e9)
"""The disks are those that the planner assumes."""
PACED_SHARE = 0.8
"""The first token is measured at this share of the peer's peak load."""
_WARM_UP_TICK = 0.04
_PIECE_BLOCKS = 4
"""KVKeep's pieces are larger than real ones, which delays its copies a little, but makes a case much cheaper."""
_WHOLE_DISK = 1 << 26
"""Tokens. The disk holds all that a case writes."""
_QUARTER = Capacity(GPU_TOKENS // 4, 2 << 20, _WHOLE_DISK)
"""A quarter of the KV cache of an H100, and of 1.1 TB of DRAM."""


@dataclass(frozen=True)
class Row:
    name: str
    traffic: Documents | Recorded
    capacity: Capacity
    clients: int
    """They keep all engines saturated."""
    ramp: int
    """Requests after which the queues are steady."""
    peak: int
    """Requests that count for the throughput."""
    paced: int
    """Requests for the first token, of which the first fifth does not count."""
    slowest: float
    """Requests per second. A slower store gets only the time that this rate would need."""
    tick: float
    model: Model
    engines: int = ENGINES

    @property
    def requests(self) -> int:
        return self.ramp + self.peak + self.paced


def rows(trace: Callable[[str], Path]) -> dict[str, Callable[[], Row]]:
    """`trace`: finds the file of a public trace."""

    def model(stride: int) -> Model:
        return replace(LLAMA_8B, block_tokens=256, stride=stride)

    def documents(answer: int, peak: int, slowest: float, tick: float, stride: int) -> Row:
        traffic = Documents(4 * _QUARTER.dram, answer)
        name = f"documents with {answer}-token answers"
        return Row(name, traffic, _QUARTER, 192, 500, peak, 700, slowest, tick, model(stride))

    def agents() -> Row:
        traffic = Recorded(trace("agentic_coding"), 4, 600, 1800, longest_prompt=200_000)
        capacity = Capacity(GPU_TOKENS, 4 << 20, _WHOLE_DISK)
        return Row("agents", traffic, capacity, 48, 120, 400, 300, slowest=1.8, tick=0.016, model=model(8))

    def chat() -> Row:
        traffic = Recorded(trace("mooncake_chat"), 1, 600, 2200, longest_prompt=64_000)
        return Row("chat", traffic, _QUARTER, 128, 250, 800, 600, slowest=8, tick=0.01, model=model(8))

    return {
        "short": lambda: documents(32, peak=1500, slowest=80, tick=0.004, stride=1),
        "long": lambda: documents(300, peak=1000, slowest=25, tick=0.008, stride=6),
        "agents": agents,
        "chat": chat,
    }


@dataclass(frozen=True)
class Contender:
    """A store with its settings."""

    store: Store
    settings: Settings = field(default_factory=dict)
    has_disk: bool = True
    has_tiny_pool: bool = False
    """Each engine of vLLM's offloading gets a third of its KV cache, so that it computes when its reads pile up."""
    router: str = "cache-aware"
    client_share: float = 1.0
    """Of the row's clients. A store can be faster with fewer waiting requests."""

    def __str__(self) -> str:
        words = [f"{name}={json.dumps(value)}".replace('"', "") for name, value in self.settings.items()]
        words += ["with its disk" if self.has_disk else "without its disk"]
        words += ["a tiny pool"] if self.has_tiny_pool else []
        return ", ".join([*words, f"{self.router} router", f"{self.client_share:.0%} of the clients"])

    def clients(self, row: Row) -> int:
        return round(self.client_share * row.clients)

    def capacity(self, row: Row) -> Capacity:
        dram = row.engines * (row.capacity.gpu // 3) if self.has_tiny_pool else row.capacity.dram
        return Capacity(row.capacity.gpu, dram, row.capacity.disk if self.has_disk else 0)


def contenders(store: Store) -> list[Contender]:
    """Returns the documented settings that may be best. No answer returns in a later prompt, so peers save none."""
    if store is Store.OFFLOADING:
        lru: Settings = {"block_size": 256, "offload_prompt_only": True}
        arc = lru | {"eviction_policy": "arc"}
        return [
            *(Contender(store, policy, has_disk) for policy in (lru, arc) for has_disk in (False, True)),
            Contender(store, lru, has_tiny_pool=True),
        ]
    if store is Store.LMCACHE:
        lru = {"nonblocking_lookup_status": False, "--eviction-trigger-watermark": 0.95, "--eviction-ratio": 0.05}
        arc = lru | {"--eviction-policy": "ARC"}
        retain: Settings = {"--l2-prefetch-policy": "retain", "eager_prefetch": True}
        roomy: Settings = {"--eviction-trigger-watermark": 0.9, "--eviction-ratio": 0.1}
        return [
            *(Contender(store, policy, has_disk=False) for policy in (lru, arc)),
            *(Contender(store, policy | roomy | retain) for policy in (lru, arc)),
            Contender(store, lru | roomy),
        ]
    return [Contender(store)]


@dataclass(frozen=True)
class Outcome:
    throughput: float
    """Requests per second at the peak."""
    cached: float
    """The share of the prompts' tokens that were not computed at the peak."""
    bytes_per_s: list[float]
    """On each way at the peak, before compression."""
    paced_rate: float | None = None
    p90: float | None = None
    """Seconds to the first token at `paced_rate`."""


def measure(
    row: Row, hardware: Hardware, contender: Contender, seed: int, is_paced: bool, peak_of_peer: float | None = None
) -> Outcome:
    """A case. `is_paced`: also measure the first token. `peak_of_peer`: None, if this is the peer."""
    turns = row.traffic.draw(seed, 2 * row.requests)
    rig = Rig(
        row.model, hardware, tick=_WARM_UP_TICK, piece_blocks=_PIECE_BLOCKS, engines=row.engines, checks_bytes=False
    )
    engines = rig.engines_with(contender.store, contender.capacity(row), contender.settings)
    host = Host(rig, engines, Router(contender.router))
    # The prompts of all requests stay in memory, and each collection would visit their tokens.
    gc.disable()
    rig.machine.host.moves_bytes = False
    rig.machine.set_speed(None)
    # Few clients keep the order of the turns.
    host.warm_up(turns.warm_up, 4 * row.engines)
    if contender.store is Store.KVKEEP:
        rig.wait_for_writes()
    rig.machine.set_speed(hardware)
    rig.machine.host.tick = row.tick
    _, left = host.saturate(turns.timed, contender.clients(row), row.ramp, row.ramp / row.slowest)
    first = len(host.jobs)
    before = [rig.machine.moved(way) for way in Way]
    times, left = host.saturate(left, contender.clients(row), row.peak, row.peak / row.slowest)
    seconds = times[-1] - times[0]
    moved = [(rig.machine.moved(way) - bytes_before) / seconds for way, bytes_before in zip(Way, before, strict=True)]
    jobs = [job for job in host.jobs[first:] if job.answer]
    peak = Outcome((len(times) - 1) / seconds, host.cached_tokens(jobs) / sum(len(job.prompt) for job in jobs), moved)
    if not is_paced:
        return peak
    host.drain()
    rate = PACED_SHARE * (peak_of_peer or peak.throughput)
    jobs = host.replay(left[: row.paced], rate)
    return replace(peak, paced_rate=rate, p90=percentile((job.first_token for job in jobs[row.paced // 5 :]), 90))
