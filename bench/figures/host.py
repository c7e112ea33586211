"""The tables, the chart and the sentence of `make bench-host`."""

from collections.abc import Iterator, Sequence

from .chart import BLUE, Chart, Panel
from .curves import OURS, Spread, change
from .markdown import table
from .results import Result

CODEC_RATIO = 1.38
"""By how much KVKeep's lossless codec shrinks the KV cache of a real model in bf16."""
LOAD_GB_PER_S = 120
"""What eight engines load from DRAM if all their prompts hit."""
_WAYS = ("loaded", "saved", "read", "written")


def _ratio(row: Result, figure: str) -> Spread:
    return Spread(row["ours"][figure]) / Spread(row["peer"][figure])


def _against(row: Result, figure: str, digits: int) -> str:
    ours = Spread(row["ours"][figure]).mean
    peer = Spread(row["peer"][figure]).mean
    return f"**{_ratio(row, figure).show()}**: {ours:.{digits}f} against {peer:.{digits}f}"


def summary(rows: Sequence[Result]) -> str:
    head = ["workload", "best peer", "most requests per second", "p90 of the first token, ms", "the planner's error"]
    cells = (
        [
            row["name"],
            row["peer"]["store"],
            _against(row, "requests_per_s", 1),
            _against(row, "p90_ms", 0),
            (Spread(row["planned"]) / Spread(row["ours"]["requests_per_s"])).show(change),
        ]
        for row in rows
    )
    return table(head, cells)


def _cases(entry: Result, seeds: Sequence[int]) -> Iterator[list[object]]:
    for at, seed in enumerate(seeds):
        p90 = entry["p90_ms"][at] if entry["p90_ms"] else ""
        figures = [f"{entry['requests_per_s'][at]:.2f}", p90, f"{entry['hits'][at]:.0%}", *entry["gb_per_s"][at]]
        yield [entry["store"], f"`{entry['settings']}`", seed, *figures]


def whole_row(row: Result) -> str:
    cases = [case for entry in row["tuning"] for case in _cases(entry, [0])]
    for entry in (row["ours"], row["peer"]):
        cases += _cases(entry, range(1, len(entry["hits"]) + 1))
    head = ["store", "settings", "seed", "requests per second", "p90, ms", "hits", *(f"{way}, GB/s" for way in _WAYS)]
    return f"## Simulated: {row['name']}\n\n{table(head, cases)}"


def ceiling(costs: Result) -> str:
    """Shows the CPU time of each way, and the most that the threads with a fixed number can move."""

    def per_gb(tier: str, way: str, name: str = "") -> float:
        seconds = sum(cost for thread, cost in costs[tier][way].items() if thread.startswith(name))
        return float(seconds * 1e9 / costs["block_bytes"])

    def row(what: str, tier: str, way: str) -> list[str]:
        return [what, *(f"{per_gb(tier, way, name):.4f}" for name in ("server", "server: kvkeep-uring", "engine"))]

    rows = [
        row("load from DRAM", "dram", "load"),
        row("save to DRAM", "dram", "save"),
        row("load from NVMe, with decoding", "disk", "load"),
        row("save to DRAM and NVMe, with encoding", "disk", "save")[:-1] + ["not measured"],
        row("bookkeeping of a load, at most", "tiny", "load"),
    ]
    head = ["CPU seconds per GB", "server", "of which the drive's thread", "SDK in the engine"]
    cores = LOAD_GB_PER_S * per_gb("dram", "load")
    return f"{table(head, rows)}\n\nLoading {LOAD_GB_PER_S} GB/s from DRAM therefore takes {cores:.0f} such cores."


def _sentence(rows: Sequence[Result]) -> str:
    ratios = [f"{_ratio(row, 'requests_per_s').mean:.2f} for {row['name']}" for row in rows]
    return (
        "On a [simulated host](docs/benchmarks.md#a-whole-host) whose eight engines share one disk, KVKeep's throughput is "
        f"this multiple of the best tuned peer's: {', '.join(ratios[:-1])}, and {ratios[-1]}."
    )


def chart(result: Result) -> str:
    def panel(title: str, figure: str) -> Panel:
        return Panel(title, {row["name"]: {OURS: _ratio(row, figure)} for row in result["rows"]})

    return Chart(
        "Simulated host with eight H100s: KVKeep against the best tuned peer",
        "The dashed line is the peer. Bars are means of three seeds, and whiskers their range.",
        "x",
        {OURS: BLUE},
        [panel("Throughput: more is better", "requests_per_s"), panel("First token, p90: less is better", "p90_ms")],
        digits=2,
        baseline=1,
    ).svg()


def texts(result: Result) -> dict[str, str]:
    source = f"Simulated at commit `{result['commit']}` ({result['processor']}) by `{result['command']}`."
    return {
        "host-gain": _sentence(result["rows"]),
        "host-rows": f"{source}\n\n{summary(result['rows'])}",
        "host-ceiling": f"Measured on {result['processor']}:\n\n{ceiling(result['costs'])}",
        "host-run": "\n\n".join([source, *map(whole_row, result["rows"])]),
    }
