"""Puts the generated texts between their markers in the pages, and writes the chart."""

import re
from pathlib import Path

from . import results, simulated, tables
from .results import BenchError, Result

PAGES = ("README.md", "docs/benchmarks.md", "bench/pace/results.md")
MARKED = re.compile(r"<!-- generated: (\S+) -->\n(?:(?!<!-- generated).)*?<!-- end generated -->", re.DOTALL)


def expected(root: Path) -> dict[Path, str]:
    """Returns the pages and the chart as the result files demand them. No table may be left out."""
    simulation = results.read(results.path(root, results.SIMULATED))
    texts = tables.texts(results.measured(root), simulation["processor"]) | simulated.texts(simulation)
    pages = {root / name: (root / name).read_text(encoding="utf-8") for name in PAGES}
    if odd := texts.keys() ^ {name for page in pages.values() for name in MARKED.findall(page)}:
        raise BenchError(
            f"these generated texts are unknown, or on none of {', '.join(PAGES)}: {', '.join(sorted(odd))}"
        )

    def filled(found: re.Match[str]) -> str:
        return f"<!-- generated: {found[1]} -->\n{texts[found[1]]}\n<!-- end generated -->"

    chart = {root / results.CHART: simulated.chart(simulation)}
    return {file: MARKED.sub(filled, page) for file, page in pages.items()} | chart


def rewrite(root: Path) -> None:
    for file, page in expected(root).items():
        file.write_text(page, encoding="utf-8")


def publish(root: Path, name: str, result: Result) -> None:
    results.write(results.path(root, name), result)
    rewrite(root)
    print(f"Wrote {results.FOLDER}/{name}.json, and its figures in the README and the docs.")
