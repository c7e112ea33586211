"""The charts of `make bench`. They take their rows from the tables, so that none can leave out a weak result."""

from collections.abc import Callable, Iterator, Sequence
from statistics import median

from . import tables
from .chart import BLUE, GREY, ORANGE, Chart, Panel
from .results import Result
from .tables import OURS, Bars, Row

RANGE = "Median and range."
RATIO = f"{RANGE} Left of the dashed line, KVKeep is slower."
CAPTIONS = {
    tables.full_tiers: ("Throughput against each engine's fastest file store", RATIO),
    tables.lmcache: ("Throughput in LMCache's benchmark, against fs_native", RATIO),
    tables.transports: ("Blocks of 1 MiB to and from DRAM", f"{RANGE} Longer is better."),
    tables.sockets: ("Throughput against plain sockets", RATIO),
    tables.nvme: ("Gets from NVMe against fio", RATIO),
    tables.codecs: ("Compression, and speed against a plain copy", "Longer is better."),
    tables.encryption: ("Throughput with encryption, against none", f"{RANGE} Longer is better."),
}
"""The title of each table's chart, and how to read it."""
PEER = "peer"
REFERENCE = "reference"
COLORS = {OURS: BLUE, PEER: ORANGE, REFERENCE: GREY}
STORES = {OURS: OURS, "Mooncake": PEER, "Redis": PEER}
"""The series of a transport, by the store with which its label begins. All other transports are references."""
POLICIES = {"lru": ORANGE, "sage": BLUE, "belady": GREY}
"""The peers evict by LRU, and the optimal policy is a reference."""
DRAWN_CAPACITIES = (1, 5, 20)


def _panels(figures: Sequence[str], rows: dict[str, Bars], series_of: Callable[[str], str]) -> list[Panel]:
    """Gives each figure a panel, because colors only tell the stores apart."""

    def bar(label: str, figure: str) -> Bars:
        return {series_of(label): rows[label][figure]} if figure in rows[label] else {}

    return [Panel(figure, {label: bar(label, figure) for label in rows}) for figure in figures]


def _of_table(rows: Callable[[], Iterator[Row]], result: Result) -> Chart:
    title, advice = CAPTIONS[rows]
    bars = {row.label.replace("`", ""): row.bars(result) for row in rows() if row.applies(result)}
    subtitle = f"{advice} {result.get('processor', tables.UNPUBLISHED)}"
    if rows is tables.transports:
        panels = _panels(tables.DIRECTIONS, bars, lambda label: STORES.get(label.partition(",")[0], REFERENCE))
        return Chart(title, subtitle, "GB/s", COLORS, panels, digits=1, average=median, has_one_scale=True)
    panels = _panels(list(tables.CODEC_FIGURES), bars, lambda _: OURS) if rows is tables.codecs else [Panel("", bars)]
    return Chart(title, subtitle, "x", {OURS: BLUE}, panels, digits=2, average=median, baseline=1, has_one_scale=True)


def _eviction(result: Result) -> Chart:
    panels = {f"{share} %": Panel(f"capacity {share} %", {}) for share in DRAWN_CAPACITIES}
    for row in tables.eviction():
        workload, policy = row.label.replace("`", "").rsplit(", ", 1)
        hits = row.bars(result)
        for share, panel in panels.items():
            bars = panel.rows.setdefault(workload, {})
            if share in hits:
                bars[policy] = hits[share]
    subtitle = "Longer is better. sage was tuned on these workloads, and belady knows all future requests."
    return Chart("Token hits of the eviction policies", subtitle, "%", POLICIES, list(panels.values()), digits=1)


def charts(result: Result) -> dict[str, str]:
    """Returns each chart as SVG, by the name of its table."""
    found = {rows: _of_table(rows, result) for rows in CAPTIONS} | {tables.eviction: _eviction(result)}
    return {tables.marker(rows): chart.svg() for rows, chart in found.items()}
