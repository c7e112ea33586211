"""The benchmark's targets: which cases each needs, and how their results compare with it."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import cached_property

from . import measurements
from .cases import Cases
from .machine import Way
from .measurements import Served
from .specs import Capacity, Hardware, Model
from .stores import HIT_OPTIONS, Store
from .workloads import BUSY_TOKENS, CLIENTS, NO_REUSE, WORKING_SETS, Point, Trace

IN_DRAM, _, ON_DISK = WORKING_SETS
PEERS = (Store.OFFLOADING, Store.LMCACHE)
MIDDLE = len(CLIENTS) // 2
CPU_PAIRS = 5


@dataclass(frozen=True)
class Row:
    what: str
    result: str
    target: str
    is_met: bool


@dataclass(frozen=True)
class Effort:
    capacity: Capacity
    traces: tuple[Trace, ...]
    requests: int
    hit_tokens: tuple[int, ...]
    tries: int


def throughput_within(points: Sequence[Point], p90: float) -> float:
    """Returns the highest throughput at this p90 or less, on straight lines between the points and not beyond them."""
    found = [point.throughput for point in points if point.p90 <= p90]
    for low, high in itertools.pairwise(points):
        if low.p90 <= p90 < high.p90:
            found.append(low.throughput + (high.throughput - low.throughput) * (p90 - low.p90) / (high.p90 - low.p90))
    return max(found, default=0)


class Targets:
    """Those of one model. A case runs once, however many targets need it."""

    def __init__(self, cases: Cases, model: Model, effort: Effort) -> None:
        self._cases, self.model, self._effort = cases, model, effort
        self.served: dict[tuple[Trace, float, Store], Future[Served]] = {}

    @cached_property
    def hardware(self) -> Hardware:
        """With KVKeep's CPU costs, for which nothing else of the benchmark runs."""
        (load, save), (from_disk, to_disk) = (
            self._cases.start(measurements.cpu_per_byte, self.model, has_disk).result() for has_disk in (False, True)
        )
        return Hardware(cpu_per_byte=(load, save, max(0, from_disk - load), max(0, to_disk - save)))

    def _start(self, trace: Trace, working_set: float, *stores: Store) -> list[Future[Served]]:
        ours, effort = self.hardware, self._effort
        for store in stores:
            if (trace, working_set, store) not in self.served:
                setup = (self.model, ours if store is Store.KVKEEP else Hardware(), store, effort.capacity)
                started = self._cases.start(measurements.traffic, *setup, trace, working_set, effort.requests)
                self.served[trace, working_set, store] = started
        return [self.served[trace, working_set, store] for store in stores]

    def _serve(self, sizes: Sequence[float], *stores: Store) -> Iterator[tuple[Trace, float, list[Served]]]:
        """Starts all cases before it waits for the first, so that they can run side by side."""
        started = {key: self._start(*key, *stores) for key in itertools.product(self._effort.traces, sizes)}
        for (trace, size), runs in started.items():
            yield trace, size, [run.result() for run in runs]

    def benefit(self) -> Iterator[Row]:
        for trace, size, served in self._serve(WORKING_SETS, Store.KVKEEP, Store.NONE):
            ours, none = (each.points[MIDDLE] for each in served)
            latency, throughput = ours.mean / none.mean - 1, ours.throughput / none.throughput - 1
            what = f"{trace.name}, {size} x DRAM, {CLIENTS[MIDDLE]} clients, against no store"
            result = f"mean first token {latency:+.0%}, throughput {throughput:+.0%}"
            yield Row(what, result, "-50%, +30%", latency <= -0.5 and throughput >= 0.3)

    def peers(self) -> Iterator[Row]:
        for trace, size, served in self._serve((IN_DRAM, ON_DISK), *PEERS, Store.KVKEEP, Store.FREE):
            p90 = min(each.points[MIDDLE].p90 for each in served[: len(PEERS)])
            *theirs, ours, free = (throughput_within(each.points, p90) for each in served)
            best, peer = max(zip(theirs, PEERS, strict=True))
            what = f"{trace.name}, {size} x DRAM: throughput at a p90 first token of {p90 * 1e3:.0f} ms"
            result = f"{ours / best:.2f} of {peer}, {ours / free:.2f} of {Store.FREE}"
            if size == IN_DRAM:
                yield Row(what, result, "1.0 of the peer", ours >= best)
            else:
                yield Row(what, result, "1.2, or 0.95", ours >= min(1.2 * best, 0.95 * free))

    def no_reuse(self) -> Iterator[Row]:
        ours, none = (run.result() for run in self._start(NO_REUSE, 0, Store.KVKEEP, Store.NONE))
        ratio = min(a.throughput / b.throughput for a, b in zip(ours.points, none.points, strict=True))
        yield Row("no reuse: throughput against no store, at the worst load", f"{ratio:.3f}", "0.99", ratio >= 0.99)

    def hits(self) -> Iterator[Row]:
        sizes = (self._effort.hit_tokens, self._effort.tries)
        runs = [
            self._cases.start(measurements.hits, self.model, self.hardware, each, *sizes)
            for each in HIT_OPTIONS.values()
        ]
        chosen, loaded, computed = (run.result() for run in runs)
        for key, seconds in chosen.items():
            tokens, is_busy = key
            limit = min(loaded[key], computed[key]) + self.model.seconds([(0, BUSY_TOKENS if is_busy else 1)])
            what = f"hit of {tokens:,} tokens, {'busy' if is_busy else 'idle'}: p95 first token"
            result = f"{seconds * 1e3:.0f} ms (loading {loaded[key] * 1e3:.0f}, computing {computed[key] * 1e3:.0f})"
            yield Row(what, result, f"{limit * 1e3:.0f} ms", seconds <= limit)

    def copied(self) -> Iterator[Row]:
        ratio = max(ours.moved[Way.SAVE] for _, _, (ours,) in self._serve([ON_DISK], Store.KVKEEP))
        yield Row(f"bytes from the GPU for each distinct one, {ON_DISK} x DRAM", f"{ratio:.3f}", "1.05", ratio <= 1.05)

    def cpu(self) -> Iterator[Row]:
        def cost(is_direct: bool) -> float:
            return self._cases.start(measurements.cpu_per_byte, self.model, False, direct_copies=is_direct).result()[0]

        ratios = [cost(True) / cost(False) for _ in range(CPU_PAIRS)]
        ratio = statistics.median(ratios)
        result = f"{ratio:.2f} ({min(ratios):.2f} to {max(ratios):.2f}) of that with `direct_copies=false`"
        yield Row("CPU time for each GB from DRAM to the GPU", result, "0.4", ratio <= 0.4)

    def steps(self) -> Iterator[Row]:
        ours, theirs = (
            self._cases.start(measurements.decode_step, self.model, store).result()
            for store in (Store.KVKEEP, Store.OFFLOADING)
        )
        result = f"{ours * 1e3:.2f} ms, {ours / theirs:.2f} of {Store.OFFLOADING}"
        yield Row("connector's time in a decode step of 256 requests", result, "0.33", ours <= theirs / 3)
        longest = self._cases.start(measurements.queue_step, self.model).result()
        what = "connector's longest time in a step while 1,000 requests wait"
        yield Row(what, f"{longest * 1e3:.2f} ms", "5 ms", longest <= 0.005)


TARGETS: dict[str, Callable[[Targets], Iterator[Row]]] = {
    "benefit": Targets.benefit,
    "peers": Targets.peers,
    "no-reuse": Targets.no_reuse,
    "hits": Targets.hits,
    "copied": Targets.copied,
    "cpu": Targets.cpu,
    "steps": Targets.steps,
}
