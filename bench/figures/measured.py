"""The charts of `make bench`. They take their rows from the tables, so that none can leave out a weak result."""

from collections.abc import Callable, Iterator
from statistics import median

from . import tables
from .chart import BLUE, GREY, ORANGE, Chart, Panel
from .results import Result
from .tables import Row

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
POLICIES = {"lru": ORANGE, "sage": BLUE, "belady": GREY}
DRAWN_CAPACITIES = (1, 5, 20)


def _of_table(rows: Callable[[], Iterator[Row]], result: Result) -> Chart:
    title, advice = CAPTIONS[rows]
    bars = {row.label.replace("`", ""): row.bars(result) for row in rows() if row.applies(result)}
    series = dict.fromkeys(name for row in bars.values() for name in row)
    colors = dict(zip(series, (BLUE, ORANGE, GREY), strict=False))
    subtitle = f"{advice} {result.get('processor', tables.UNPUBLISHED)}"
    if rows is tables.transports:
        return Chart(title, subtitle, "GB/s", colors, [Panel("", bars)], digits=1, average=median)
    return Chart(title, subtitle, "x", colors, [Panel("", bars)], digits=2, average=median, baseline=1)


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
