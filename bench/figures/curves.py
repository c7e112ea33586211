"""Compares the stores in a result of `make bench-pace`. A curve has all loads of one store, setting and seed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from statistics import mean

from .results import Result

OURS = "KVKeep"
NO_STORE = "no store"
FREE = "free transfers"
PEERS = ("vLLM's offloading", "LMCache")


@dataclass(frozen=True)
class Spread:
    """A value for each seed."""

    values: list[float]

    @property
    def mean(self) -> float:
        return mean(self.values)

    def __truediv__(self, other: Spread) -> Spread:
        """A seed gives all stores the same requests, so ratios are taken seed by seed."""
        return Spread([ours / theirs for ours, theirs in zip(self.values, other.values, strict=True)])

    def show(self, form: Callable[[float], str] = "{:.2f}".format) -> str:
        extremes = f" ({form(min(self.values))} to {form(max(self.values))})" if len(self.values) > 1 else ""
        return form(self.mean) + extremes


def change(ratio: float) -> str:
    percent = round(100 * (ratio - 1))
    return f"{percent:+} %" if percent else "0 %"


@dataclass(frozen=True)
class Series:
    """The curves of one store with one setting."""

    store: str
    settings: str
    curves: list[Result]

    def at(self, figure: str, load: int) -> Spread:
        return Spread([curve[figure][load] for curve in self.curves])

    @property
    def throughput(self) -> Spread:
        """At its best load, so that a store is not judged by how it takes overload."""
        loads = range(len(self.curves[0]["requests_per_s"]))
        return max((self.at("requests_per_s", load) for load in loads), key=lambda each: each.mean)

    @property
    def first_token(self) -> Spread:
        """At the lightest load, since at saturation it would measure the queue."""
        return self.at("mean_ms", 0)


@dataclass(frozen=True)
class Comparison:
    """All stores on one workload."""

    trace: str
    working_set: float
    series: list[Series]

    @property
    def name(self) -> str:
        return f"{self.trace}, {self.working_set:g} x DRAM" if self.working_set else self.trace

    def of(self, *stores: str) -> list[Series]:
        """Leaves out the settings that were dropped after the first seed."""
        seeds = max(len(each.curves) for each in self.series)
        return [each for each in self.series if each.store in stores and len(each.curves) == seeds]

    def fastest(self, *stores: str) -> Series:
        return max(self.of(*stores), key=lambda each: each.throughput.mean)

    def soonest(self, *stores: str) -> Series:
        return min(self.of(*stores), key=lambda each: each.first_token.mean)

    def throughput_against(self, *stores: str) -> Spread:
        return self.fastest(OURS).throughput / self.fastest(*stores).throughput

    def first_token_against(self, *stores: str) -> Spread:
        return self.soonest(OURS).first_token / self.soonest(*stores).first_token


def comparisons(curves: Iterable[Result]) -> list[Comparison]:
    grouped: dict[tuple[str, float], dict[tuple[str, str], list[Result]]] = defaultdict(lambda: defaultdict(list))
    for curve in sorted(curves, key=lambda each: each["seed"]):
        grouped[curve["trace"], curve["working_set"]][curve["store"], curve["settings"]].append(curve)
    return [
        Comparison(*workload, [Series(*key, found) for key, found in stores.items()])
        for workload, stores in sorted(grouped.items())
    ]
