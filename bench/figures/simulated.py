"""The tables and the chart of `make bench-pace`."""

from collections.abc import Iterator
from dataclasses import dataclass
from statistics import harmonic_mean, mean

from .chart import Chart, Panel
from .markdown import table
from .results import Result

OURS, NO_STORE, OFFLOADING = "KVKeep", "no store", "vLLM's offloading"
HEADLINE_CLIENTS = 4
UNTUNED_PEERS = (
    "**The peers are not tuned, so KVKeep's lead over them is overstated.** vLLM's offloading runs with its defaults, "
    "and gains much from a larger `block_size`. LMCache runs in the engine's process, where its copies block the engine."
)


def _curve(curve: Result) -> list[object]:
    points = zip(curve["requests_per_s"], curve["mean_ms"], curve["p90_ms"], strict=True)
    cells = [f"{rate:.2f} ({mean_ms:.0f} / {p90_ms:.0f})" for rate, mean_ms, p90_ms in points]
    moved = (f"{ratio:.2f}" for ratio in curve["moved"])
    return [curve["trace"], curve["working_set"] or "", curve["store"], *cells, f"{curve['hits']:.0%}", *moved]


def section(model: Result) -> str:
    """Returns all results of one model."""
    rows = (
        [row["what"], row["result"], row["target"], "yes" if row["is_met"] else "**no**"] for row in model["targets"]
    )
    pieces = [
        f"## Simulated: {model['name']}",
        model["setup"],
        UNTUNED_PEERS,
        table(["what", "simulated result", "target", "met"], rows),
    ]
    if model["curves"]:
        loads = [f"{count} clients" for count in model["clients"]]
        head = ["trace", "x DRAM", "store", *loads, "hits", "loaded", "saved", "read", "written"]
        pieces.append("Simulated requests per second (mean / p90 first token in ms), and bytes for each distinct one:")
        pieces.append(table(head, map(_curve, model["curves"])))
    return "\n\n".join(pieces)


@dataclass(frozen=True)
class Comparison:
    """KVKeep's curve and that of another store, for the same requests."""

    ours: Result
    theirs: Result

    @property
    def workload(self) -> str:
        trace, size = self.ours["trace"], self.ours["working_set"]
        return f"{trace}, {size} x DRAM" if size else str(trace)

    def at(self, figure: str, load: int) -> tuple[float, float]:
        return self.ours[figure][load], self.theirs[figure][load]

    @property
    def mean_ms(self) -> tuple[float, float]:
        """Over all requests, of which each load has equally many."""
        return mean(self.ours["mean_ms"]), mean(self.theirs["mean_ms"])

    @property
    def requests_per_s(self) -> tuple[float, float]:
        """All requests divided by the time of all loads."""
        return harmonic_mean(self.ours["requests_per_s"]), harmonic_mean(self.theirs["requests_per_s"])


def _against(model: Result, other: str) -> Iterator[Comparison]:
    curves = {(curve["trace"], curve["working_set"], curve["store"]): curve for curve in model["curves"]}
    for (trace, size, store), theirs in curves.items():
        if store == other:
            yield Comparison(curves[trace, size, OURS], theirs)


def _change(pair: tuple[float, float], digits: int) -> str:
    ours, theirs = pair
    percent = round(100 * (ours / theirs - 1))
    sign = "+" if percent > 0 else ""
    return f"**{sign}{percent} %** ({ours:.{digits}f} against {theirs:.{digits}f})"


def _against_no_store(model: Result) -> Iterator[list[str]]:
    for each in _against(model, NO_STORE):
        yield [model["name"], each.workload, _change(each.requests_per_s, 2), _change(each.mean_ms, 0)]


def _against_offloading(model: Result) -> Iterator[list[str]]:
    load = model["clients"].index(HEADLINE_CLIENTS)
    for each in _against(model, OFFLOADING):
        rate, wait = each.at("requests_per_s", load), each.at("mean_ms", load)
        yield [model["name"], each.workload, _change(rate, 2), _change(wait, 0)]


def _gain(result: Result) -> str:
    """The range is that of the single loads, because their means would hide the smallest gain."""
    gains = []
    for model in result["models"]:
        for each in _against(model, NO_STORE):
            if each.ours["working_set"]:
                times = (each.at("mean_ms", load) for load in range(len(model["clients"])))
                gains += [100 * (1 - ours / theirs) for ours, theirs in times]
    return (
        f"When prompts return, the simulated first token comes **{min(gains):.0f} to {max(gains):.0f} % sooner** "
        "than with no store, depending on the workload and the number of clients."
    )


def chart(result: Result) -> str:
    """Returns the README's chart as SVG: every model and workload, each over all loads."""
    panels = [
        Panel(model["name"], {each.workload: each.mean_ms[::-1] for each in _against(model, NO_STORE)})
        for model in result["models"]
    ]
    title = "Simulated time to the first token in vLLM"
    subtitle = "Mean of all requests. Shorter is better. No real GPU was used."
    return Chart(title, subtitle, "ms", (NO_STORE, OURS), panels).svg()


def texts(result: Result) -> dict[str, str]:
    """Returns each generated text by its name."""
    source = f"Simulated at commit `{result['commit']}` ({result['processor']})"
    head = ["simulated engine", "working set", "requests per second", "mean time to first token, ms"]
    benefit = table(head, (row for model in result["models"] for row in _against_no_store(model)))
    offloading = table(head, (row for model in result["models"] for row in _against_offloading(model)))
    *fewer, most = result["models"][0]["clients"]
    return {
        "simulated-gain": _gain(result),
        "simulated-no-store": f"{benefit}\n\n{source}, over all requests of {', '.join(map(str, fewer))} and {most} clients.",
        "simulated-offloading": f"{offloading}\n\n{source}, with {HEADLINE_CLIENTS} clients.",
        "simulated-run": "\n\n".join([f"{source} by `{result['command']}`.", *map(section, result["models"])]),
    }
