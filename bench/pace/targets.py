"""The benchmark's targets: which cases each needs, and how their results compare with it."""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import cached_property
from typing import TypeVar

from figures.curves import Comparison, Spread, change, comparisons
from figures.results import Result

from . import measurements
from .journal import Journal
from .machine import Way
from .measurements import Served, Workload
from .specs import LLAMA_8B, Capacity, Hardware, Model
from .stores import HIT_OPTIONS, PEERS, Settings, Store
from .workloads import BUSY_TOKENS, CLIENTS, DOCUMENTS, NO_REUSE, WORKING_SETS, Trace

T = TypeVar("T")
IN_DRAM, ON_DISK = WORKING_SETS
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
    seeds: int


def _words(settings: Settings) -> str:
    return " ".join(f"{name}={json.dumps(value)}" for name, value in settings.items()).replace('"', "")


def _curve(work: Workload, store: Store, settings: str, seed: int, served: Served) -> Result:
    return {
        "trace": work.name,
        "working_set": work.working_set,
        "store": str(store),
        "settings": settings,
        "seed": seed,
        "requests_per_s": [round(point.throughput, 3) for point in served.points],
        "mean_ms": [round(point.mean * 1e3, 1) for point in served.points],
        "p90_ms": [round(point.p90 * 1e3) for point in served.points],
        "hits": round(served.cached, 3),
        "moved": [round(ratio, 3) for ratio in served.moved],
    }


class Targets:
    """Those of one model. A case runs once, however many targets need it."""

    def __init__(self, journal: Journal, model: Model, effort: Effort) -> None:
        self._journal = journal
        self.model = model
        self._effort = effort
        self._served: dict[tuple[Workload, Store, str, int], Future[Served]] = {}

    def _run(self, name: str, case: Callable[..., T], *arguments: object) -> Future[T]:
        return self._journal.start(f"{self.model.name}, {name}", case, *arguments)

    @cached_property
    def hardware(self) -> Hardware:
        """With KVKeep's CPU costs, for which nothing else of the benchmark runs."""
        (load, save), (from_disk, to_disk) = (
            self._run("CPU time", measurements.cpu_per_byte, self.model, has_disk).result()
            for has_disk in (False, True)
        )
        return Hardware(cpu_per_byte=(load, save, max(0, from_disk - load), max(0, to_disk - save)))

    def curves(self) -> list[Result]:
        return [_curve(*key, run.result()) for key, run in self._served.items() if run.exception() is None]

    def _workload(self, trace: Trace, working_set: float) -> Workload:
        return Workload(self.model, self._effort.capacity, trace, working_set, self._effort.requests)

    def _workloads(self) -> list[Workload]:
        return [self._workload(trace, size) for trace in self._effort.traces for size in WORKING_SETS]

    def _start(self, work: Workload, store: Store, settings: Settings, seed: int) -> None:
        ours = self.hardware
        name = f"{work.name}, {work.working_set} x DRAM, seed {seed}: {store} {_words(settings)}"
        arguments = (work, ours if store is Store.KVKEEP else Hardware(), store, settings, seed)
        self._served[work, store, _words(settings), seed] = self._run(name, measurements.traffic, *arguments)

    def _compare(self, work: Workload, stores: Sequence[Store], seeds: int) -> Comparison:
        keys = [key for key in self._served if key[0] == work and key[1] in stores and key[3] <= seeds]
        return comparisons(_curve(*key, self._served[key].result()) for key in keys)[0]

    def _serve(self, works: Sequence[Workload], *others: Store) -> list[Comparison]:
        """The first seed tries all settings. Those with a store's best throughput or first token get the other seeds."""
        stores = (Store.KVKEEP, *others)
        tried = [
            (work, store, settings)
            for work in works
            for store in stores
            for settings in store.candidates(work.trace, work.working_set)
        ]
        for case in tried:
            self._start(*case, seed=1)
        for work, store, settings in tried:
            first = self._compare(work, [store], seeds=1)
            if _words(settings) in (first.fastest(store).settings, first.soonest(store).settings):
                for seed in range(2, self._effort.seeds + 1):
                    self._start(work, store, settings, seed)
        return [self._compare(work, stores, self._effort.seeds) for work in works]

    def benefit(self) -> Iterator[Row]:
        for each in self._serve(self._workloads(), Store.NONE):
            yield from _against_no_store(each)

    def peers(self) -> Iterator[Row]:
        found = self._serve(self._workloads(), *PEERS, Store.FREE)
        yield from map(_against_peers, found)
        best = [series for each in found for series in (each.fastest(Store.KVKEEP), each.fastest(*PEERS))]
        gain = Spread([(each.at("requests_per_s", -1) / each.at("requests_per_s", -2)).mean for each in best])
        what = (
            f"saturation: throughput with {CLIENTS[-1]} against {CLIENTS[-2]} clients, over KVKeep and the best peers"
        )
        yield Row(what, gain.show(change), "at most +10 %", gain.mean <= 1.1)

    def fp8(self) -> Iterator[Row]:
        if self.model == LLAMA_8B:
            (found,) = self._serve([self._workload(DOCUMENTS, ON_DISK).in_fp8()], Store.NONE, *PEERS, Store.FREE)
            yield from _against_no_store(found)

    def no_reuse(self) -> Iterator[Row]:
        (found,) = self._serve([self._workload(NO_REUSE, 0)], Store.NONE)
        ours, none = (found.fastest(store) for store in (Store.KVKEEP, Store.NONE))
        ratios = (ours.at("requests_per_s", load) / none.at("requests_per_s", load) for load in range(len(CLIENTS)))
        worst = min(ratios, key=lambda ratio: ratio.mean)
        what = "no reuse: throughput against no store, at the worst load"
        yield Row(what, worst.show("{:.3f}".format), "0.99", worst.mean >= 0.99)

    def hits(self) -> Iterator[Row]:
        sizes = (self._effort.hit_tokens, self._effort.tries)
        runs = [
            self._run(f"hits, {name}", measurements.hits, self.model, self.hardware, options, *sizes)
            for name, options in HIT_OPTIONS.items()
        ]
        chosen, loaded, computed = (run.result() for run in runs)
        for key, seconds in chosen.items():
            tokens, is_busy = key
            limit = min(loaded[key], computed[key]) + self.model.seconds([(0, BUSY_TOKENS if is_busy else 1)])
            what = f"hit of {tokens:,} tokens, {'busy' if is_busy else 'idle'}: p95 first token"
            result = f"{seconds * 1e3:.0f} ms (loading {loaded[key] * 1e3:.0f}, computing {computed[key] * 1e3:.0f})"
            yield Row(what, result, f"{limit * 1e3:.0f} ms", seconds <= limit)

    def copied(self) -> Iterator[Row]:
        count = self._run("copies", measurements.copies, self.model, 8000).result()
        yield Row("copies of each rank for 8,000 tokens in scattered blocks", f"{count:,.0f}", "1,000", count <= 1000)
        found = self._serve([self._workload(trace, ON_DISK) for trace in self._effort.traces])
        ratio = max(max(each.fastest(Store.KVKEEP).at("moved", Way.SAVE).values) for each in found)
        yield Row(f"bytes from the GPU for each distinct one, {ON_DISK} x DRAM", f"{ratio:.3f}", "1.05", ratio <= 1.05)

    def cpu(self) -> Iterator[Row]:
        def cost(pair: int, is_direct: bool) -> float:
            return self._run(
                f"CPU time, pair {pair}", measurements.cpu_per_byte, self.model, False, is_direct
            ).result()[0]

        ratios = [cost(pair, True) / cost(pair, False) for pair in range(CPU_PAIRS)]
        ratio = statistics.median(ratios)
        result = f"{ratio:.2f} ({min(ratios):.2f} to {max(ratios):.2f}) of that with `direct_copies=false`"
        yield Row("CPU time for each GB from DRAM to the GPU", result, "0.4", ratio <= 0.4)

    def steps(self) -> Iterator[Row]:
        ours, theirs = (
            self._run(f"decode step, {store}", measurements.decode_step, self.model, store).result()
            for store in (Store.KVKEEP, Store.OFFLOADING)
        )
        result = f"{ours * 1e3:.2f} ms, {ours / theirs:.2f} of {Store.OFFLOADING}"
        yield Row("connector's time in a decode step of 256 requests", result, "0.33", ours <= theirs / 3)
        longest = self._run("waiting requests", measurements.queue_step, self.model).result()
        what = "connector's longest time in a step while 1,000 requests wait"
        yield Row(what, f"{longest * 1e3:.2f} ms", "5 ms", longest <= 0.005)


def _against_no_store(found: Comparison) -> Iterator[Row]:
    what = f"{found.name}, against no store"
    wait = found.first_token_against(Store.NONE)
    yield Row(f"{what}: mean first token with {CLIENTS[0]} clients", wait.show(change), "-50 %", wait.mean <= 0.5)
    rate = found.throughput_against(Store.NONE)
    yield Row(f"{what}: throughput at saturation", rate.show(change), "+30 %", rate.mean >= 1.3)


def _against_peers(found: Comparison) -> Row:
    peer = found.throughput_against(*PEERS)
    free = found.throughput_against(Store.FREE)
    what = f"{found.name}, against the best peer: throughput at saturation"
    result = f"{peer.show('{:.3f}'.format)} of {found.fastest(*PEERS).store}, {free.show()} of {Store.FREE}"
    if found.working_set == IN_DRAM:
        return Row(what, result, "1.0 of the peer", peer.mean >= 1)
    return Row(what, result, "1.2, or 0.95", peer.mean >= 1.2 or free.mean >= 0.95)


TARGETS: dict[str, Callable[[Targets], Iterator[Row]]] = {
    "benefit": Targets.benefit,
    "peers": Targets.peers,
    "fp8": Targets.fp8,
    "no-reuse": Targets.no_reuse,
    "hits": Targets.hits,
    "copied": Targets.copied,
    "cpu": Targets.cpu,
    "steps": Targets.steps,
}
