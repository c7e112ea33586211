"""The tables and the charts of `make bench-pace`."""

from collections.abc import Iterable, Iterator, Sequence
from statistics import mean

from .chart import BLUE, GREY, ORANGE, Chart, Panel
from .curves import FREE, NO_STORE, OURS, PEERS, Comparison, Series, Spread, change, comparisons
from .markdown import table
from .results import Result

BEST_PEER = "best peer"
COLORS = {NO_STORE: GREY, BEST_PEER: ORANGE, OURS: BLUE}
DRAWN: dict[str, Sequence[str]] = {NO_STORE: [NO_STORE], BEST_PEER: PEERS, OURS: [OURS]}


def _row(series: Series, loads: int) -> Iterator[object]:
    yield f"{series.store} `{series.settings}`" if series.settings else series.store
    yield len(series.curves)
    for load in range(loads):
        waits = (f"{series.at(figure, load).mean:.0f}" for figure in ("mean_ms", "p90_ms"))
        yield f"{series.at('requests_per_s', load).show()}; {' / '.join(waits)}"
    yield f"{mean(curve['hits'] for curve in series.curves):.0%}"
    for way in range(len(series.curves[0]["moved"])):
        yield f"{series.at('moved', way).mean:.2f}"


def section(model: Result) -> str:
    """Returns all results of one model."""
    rows = (
        [row["what"], row["result"], row["target"], "yes" if row["is_met"] else "**no**"] for row in model["targets"]
    )
    pieces = [
        f"## Simulated: {model['name']}",
        model["setup"],
        table(["what", "simulated result", "target", "met"], rows),
    ]
    if found := comparisons(model["curves"]):
        loads = [f"{count} clients" for count in model["clients"]]
        head = ["working set", "store", "seeds", *loads, "hits", "loaded", "saved", "read", "written"]
        pieces.append("Simulated requests per second; mean / p90 first token in ms; and bytes for each distinct one:")
        pieces.append(table(head, ([each.name, *_row(series, len(loads))] for each in found for series in each.series)))
    return "\n\n".join(pieces)


def against_h100(repeated: Iterable[tuple[str, float, float, float]]) -> str:
    rows = (
        [what, f"{real:g}", *(f"{ms:.{2 if real < 20 else 0}f} ({change(ms / real)})" for ms in found)]
        for what, real, *found in repeated
    )
    return table(["milliseconds for", "real H100", "simulated", "simulated without vLLM's CPU time"], rows)


def planner_errors(rows: Iterable[Sequence[str]]) -> str:
    return table(["store", "mean first token", "within 15 %", "throughput"], rows)


def _with(result: Result, *stores: str) -> list[tuple[str, Comparison]]:
    """Returns the workloads that one of these stores has served, with the names of their models."""
    return [
        (model["name"], each) for model in result["models"] for each in comparisons(model["curves"]) if each.of(*stores)
    ]


def _cell(ours: Spread, theirs: Spread, digits: int, store: str) -> str:
    named = f" of {store}" if store in PEERS else ""
    return f"**{(ours / theirs).show(change)}**: {ours.mean:.{digits}f} against {theirs.mean:.{digits}f}{named}"


def _cells(found: Comparison, *stores: str) -> list[str]:
    ours = found.fastest(OURS)
    fastest = found.fastest(*stores)
    soonest = found.soonest(*stores)
    return [
        found.name,
        _cell(ours.throughput, fastest.throughput, 2, fastest.store),
        _cell(ours.first_token, soonest.first_token, 0, soonest.store),
    ]


def _extremes(ratios: Iterable[Spread]) -> str:
    """Those of the single seeds, because their means would hide the worst result."""
    values = [value for ratio in ratios for value in ratio.values]
    return f"{change(min(values))} to {change(max(values))}"


def _gain(result: Result, head: list[str]) -> str:
    others: dict[str, Sequence[str]] = {NO_STORE: [NO_STORE], f"the best peer: {' or '.join(PEERS)}, both tuned": PEERS}
    rows = []
    for name, stores in others.items():
        found = [each for _, each in _with(result, *stores) if each.working_set]
        rates = _extremes(each.throughput_against(*stores) for each in found)
        rows.append([name, rates, _extremes(each.first_token_against(*stores) for each in found)])
    return table(["when prompts return, KVKeep against", *head], rows)


def chart(result: Result) -> str:
    """Returns the README's chart as SVG, with the workloads that all models have."""

    def bars(found: Comparison) -> dict[str, Spread]:
        return {name: found.soonest(*stores).first_token for name, stores in DRAWN.items() if found.of(*stores)}

    models = {model["name"]: comparisons(model["curves"]) for model in result["models"]}
    shared = set.intersection(*({each.name for each in found} for found in models.values()))
    panels = [
        Panel(name, {each.name: bars(each) for each in found if each.name in shared}) for name, found in models.items()
    ]
    title = "Simulated time to the first token in vLLM"
    spread = f", and its range over {_seeds(result)} seeds" if _seeds(result) > 1 else ""
    subtitle = (
        f"Mean with {result['models'][0]['clients'][0]} clients{spread}. Shorter is better. No real GPU was used."
    )
    return Chart(title, subtitle, "ms", COLORS, panels).svg()


def throughput_chart(result: Result) -> str:
    def bars(found: Comparison) -> dict[str, Spread]:
        return {name: found.fastest(*stores).throughput for name, stores in DRAWN.items() if found.of(*stores)}

    panels = [
        Panel(model["name"], {each.name: bars(each) for each in comparisons(model["curves"])})
        for model in result["models"]
    ]
    subtitle = "Mean at each store's best load, and its range over the seeds. Longer is better. No real GPU was used."
    return Chart("Simulated requests per second in vLLM", subtitle, "/ s", COLORS, panels, digits=1).svg()


def _seeds(result: Result) -> int:
    return len({curve["seed"] for curve in result["models"][0]["curves"]})


def texts(result: Result) -> dict[str, str]:
    """Returns each generated text by its name."""
    *fewer, most = result["models"][0]["clients"]
    source = (
        f"Simulated at commit `{result['commit']}` ({result['processor']}) by `{result['command']}`, with "
        f"{_seeds(result)} x {result['requests']} requests each from {', '.join(map(str, fewer))} and {most} clients."
    )
    figures = ["most requests per second", f"mean time to first token with {fewer[0]} clients"]
    head = ["simulated engine", "working set", figures[0], f"{figures[1]}, ms"]
    benefit = ([name, *_cells(each, NO_STORE)] for name, each in _with(result, NO_STORE))
    peers = (
        [name, *_cells(each, *PEERS), each.throughput_against(FREE).show()] for name, each in _with(result, *PEERS)
    )
    return {
        "simulated-gain": _gain(result, figures),
        "simulated-source": source,
        "simulated-no-store": table(head, benefit),
        "simulated-peers": table([*head, f"throughput as a share of {FREE}"], peers),
        "simulated-h100": against_h100(result["published"]),
        "simulated-planner": planner_errors(result["planner"]),
        "simulated-run": "\n\n".join([source, *map(section, result["models"])]),
    }
