"""Puts the generated texts between their markers in the pages, and writes the charts."""

import re
from pathlib import Path

from . import host, measured, results, simulated, tables
from .results import BenchError, Result

PAGES = ("README.md", "docs/benchmarks.md", "bench/pace/results.md", "bench/pace/host-results.md")
MARKED = re.compile(r"<!-- generated: (\S+) -->\n(?:(?!<!-- generated).)*?<!-- end generated -->", re.DOTALL)


def expected(root: Path) -> dict[Path, str]:
    """Returns the pages and the charts as the result files demand them. No table may be left out."""
    simulation = results.read(results.path(root, results.SIMULATED))
    of_host = results.read(results.path(root, results.HOST))
    runs = results.measured(root)
    # The README and the charts show one run: that on the simulation's processor, or else the newest.
    quoted = max(runs, key=lambda each: (each["processor"] == simulation["processor"], each["date"]), default={})
    texts = tables.texts(runs, quoted) | simulated.texts(simulation) | host.texts(of_host)
    pages = {root / name: (root / name).read_text(encoding="utf-8") for name in PAGES}
    if odd := texts.keys() ^ {name for page in pages.values() for name in MARKED.findall(page)}:
        raise BenchError(
            f"these generated texts are unknown, or on none of {', '.join(PAGES)}: {', '.join(sorted(odd))}"
        )

    def filled(found: re.Match[str]) -> str:
        return f"<!-- generated: {found[1]} -->\n{texts[found[1]]}\n<!-- end generated -->"

    drawn = measured.charts(quoted) | {"throughput": simulated.throughput_chart(simulation)}
    drawn["host"] = host.chart(of_host)
    charts = {root / results.IMAGES / f"{name}.svg": svg for name, svg in drawn.items()}
    charts[root / results.CHART] = simulated.chart(simulation)
    return {file: MARKED.sub(filled, page) for file, page in pages.items()} | charts


def rewrite(root: Path) -> None:
    for file, page in expected(root).items():
        file.write_text(page, encoding="utf-8")


def publish(root: Path, name: str, result: Result) -> None:
    results.write(results.path(root, name), result)
    rewrite(root)
    print(f"Wrote {results.FOLDER}/{name}.json, and its figures in the README and the docs.")
