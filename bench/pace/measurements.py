"""The cases of the benchmark. Each needs a process of `cases`."""

from __future__ import annotations

import inspect
import statistics
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any

from . import workloads
from .engine import Engine
from .machine import Way
from .rig import Rig
from .specs import GPU_TOKENS, Capacity, Hardware, Model
from .stores import Settings, Store, wait_for_saves
from .workloads import Point, Trace, Traffic, text


def _start(
    model: Model, hardware: Hardware, store: Store, capacity: Capacity, settings: Settings
) -> tuple[Rig, Engine]:
    rig = Rig(model, hardware, measures=True)
    return rig, rig.engines_with(store, capacity, settings)[0]


@dataclass(frozen=True)
class Served:
    points: list[Point]
    moved: list[float]
    """The bytes on each way, as a multiple of the distinct ones."""
    cached: float
    """The share of the measured prompts' tokens that were not computed."""


@dataclass(frozen=True)
class Workload:
    model: Model
    capacity: Capacity
    trace: Trace
    working_set: float
    """As a multiple of the DRAM."""
    requests: int

    @property
    def name(self) -> str:
        return f"{self.trace.name} in fp8" if self.model.is_fp8 else self.trace.name

    def in_fp8(self) -> Workload:
        """Returns the same requests on the same memory."""
        model = replace(self.model, is_fp8=True)
        return replace(self, model=model, capacity=self.capacity.of(model), working_set=self.working_set / 2)


def traffic(work: Workload, hardware: Hardware, store: Store, settings: Settings, seed: int) -> Served:
    model = work.model
    rig, engine = _start(model, hardware, store, store.capacity_for(work.working_set, work.capacity), settings)
    load = Traffic(engine, work.trace, int(work.working_set * work.capacity.dram), work.requests, seed)
    # Nothing is measured yet, and timing the transfers is expensive.
    rig.machine.set_speed(None)
    load.fill()
    if store is Store.KVKEEP:
        rig.wait_for_writes()
    rig.machine.set_speed(rig.hardware)
    points = load.measure()
    engine.drain()
    distinct = len({each for job in load.jobs for each in job.block_hashes}) * model.part_bytes * rig.model.ranks
    measured = load.jobs[-work.requests * len(points) :]
    starts = engine.core.model_executor.starts
    cached = sum(starts[job.name].cached_tokens for job in measured) / sum(len(job.prompt) for job in measured)
    return Served(points, [rig.machine.moved(way) / distinct for way in Way], cached)


def hits(
    model: Model, hardware: Hardware, options: dict[str, bool], lengths: tuple[int, ...], tries: int
) -> dict[tuple[int, bool], float]:
    rig = Rig(model, hardware, measures=True)
    rig.start_server(2 << 30)
    return workloads.hits(rig.engine(GPU_TOKENS, **options), lengths, tries)


def copies(model: Model, tokens: int) -> float:
    """Returns the copies and kernels with which a rank loads a prompt into scattered blocks.

    These have their real size, because the SDK gathers scaled ones with its kernel, in fewer copies.
    """
    rig = Rig(replace(model, ranks=1), measures=True, tick=0.01, part_bytes=model.part_bytes)
    rig.start_server(2 * rig.bytes_of(tokens) + (256 << 20))
    engine = rig.engine(tokens + 100, always_load=True)
    (stored,) = engine.answer(text(Random(0), tokens + 1))
    engine.forget()
    engine.scatter()
    before = rig.machine.host.copies
    (job,) = engine.answer(stored.prompt)
    if (cached := engine.core.model_executor.starts[job.name].cached_tokens) != tokens:
        raise RuntimeError(f"only {cached} of {tokens} tokens were loaded")
    return float(rig.machine.host.copies - before)


def cpu_per_byte(model: Model, has_disk: bool, direct_copies: bool = True) -> tuple[float, float]:
    """Returns the CPU seconds of server and SDK for a loaded and a saved byte, with one rank's blocks at real size."""
    tokens = 1024
    rounds = 5
    random = Random(0)
    rig = Rig(replace(model, ranks=1), measures=True, part_bytes=model.part_bytes)

    def used() -> float:
        server = time.clock_gettime(~rig.server.process.pid << 3 | 2)  # as clock_getcpuclockid
        return server + time.process_time() - time.thread_time()

    def cost(prompt: list[int], way: Way) -> float:
        # The link takes no time, since polling a clock that stands still would count.
        rig.machine.set_speed(None)
        engine.forget()
        cpu = used()
        size = rig.machine.moved(way)
        engine.answer(prompt)
        return (used() - cpu) / (rig.machine.moved(way) - size)

    # On tmpfs, the processor would do the work of the disk.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as disk:
        rig.start_server(1 << 30, has_disk * (3 << 30), Path(disk, "data"))
        durability = "durable" if has_disk else "cached"
        engine = rig.engine(2 * tokens, always_load=True, direct_copies=direct_copies, durability=durability)
        rig.machine.host.moves_bytes = False
        # The first prompts only touch all pages of the arena.
        prompts = [text(random, tokens + 1) for _ in range(rounds + (1 << 30) // rig.bytes_of(tokens))]
        saves = [cost(prompt, Way.SAVE) for prompt in prompts][-rounds:]
        if has_disk:
            rig.server.lose_memory()
            rig.restart_server()
            wait_for_saves(engine, model.block_tokens)
            loads = [cost(prompt, Way.READ) for prompt in prompts][-rounds:]
        else:
            loads = [cost(prompts[-1], Way.LOAD) for _ in range(rounds)]
        rig.server.kill()
    return statistics.median(loads), statistics.median(saves)


class ConnectorTime:
    """Measures the CPU time of the engine's thread in the connectors of the scheduler and the first rank."""

    def __init__(self, rig: Rig, engine: Engine) -> None:
        self._clock = rig.clock
        self._engine = engine
        self._seconds = 0.0
        self._is_inside = False
        for connector in (engine.core.scheduler.connector, engine.core.model_executor.workers[0].connector):
            for name, _ in inspect.getmembers(type(connector), inspect.isfunction):
                if not name.startswith("_"):
                    setattr(connector, name, self._timed(getattr(connector, name)))

    def of_step(self) -> float:
        self._seconds = 0.0
        self._engine.step()
        return self._seconds

    def _timed(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*args: object, **kwargs: object) -> Any:
            if self._is_inside:
                return method(*args, **kwargs)
            self._is_inside = True
            began = self._clock.cpu_seconds()
            result = method(*args, **kwargs)
            self._is_inside = False
            self._seconds = self._seconds + self._clock.cpu_seconds() - began
            return result

        return timed


def decode_step(model: Model, store: Store) -> float:
    """Returns the connector's mean time in a step of 256 requests, which share 32,000 tokens."""
    settings: Settings = {"block_size": 256} if store is Store.OFFLOADING else {}
    rig, engine = _start(model, Hardware(), store, Capacity(disk=0), settings)
    random = Random(0)
    (shared,) = engine.answer(text(random, 32_000))
    jobs = [engine.add(shared.prompt + text(random, 16 + n % 16), 1000, shared.block_hashes) for n in range(256)]
    engine.run_until(lambda: all(len(job.answer) > 16 for job in jobs))
    meter = ConnectorTime(rig, engine)
    return statistics.mean(meter.of_step() for _ in range(128))


def queue_step(model: Model) -> float:
    """Returns the connector's longest time in a step while 1,000 hits of 32,000 tokens wait for 20 real seconds."""
    rig, engine = _start(model, Hardware(), Store.KVKEEP, Capacity(gpu=40_000, disk=0), {})
    random = Random(0)
    (stored,) = engine.answer(text(random, 32_001))
    engine.forget()
    blocker = engine.add(text(random, 16_000), 10_000)
    engine.run_until(lambda: blocker.answer)
    for number in range(1000):
        engine.add(stored.prompt, hashes=stored.block_hashes)
        if number % 10 == 9:
            engine.step()
    meter = ConnectorTime(rig, engine)
    longest = 0.0
    for _ in range(200):
        time.sleep(0.1)
        longest = max(longest, meter.of_step())
    return longest
