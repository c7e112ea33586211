"""JSON output and metrics. The baseline lists the fields with their types, and the metrics with their labels."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from build import Build, read_baseline, write_baseline
from tour import Tour

ADVICE = "Keep printing the old field, metric or label with its old type, beside the new one."
ABOUT = """\
The fields that each command of tour.py prints, with their types. `any` can be null. Then the metrics: those of
docs/reference/metrics.md, which a test keeps equal to the code, those that a running server has served, and those of the
connectors. An indented line belongs to the title above it."""
TYPES = {
    bool: "boolean",
    int: "number",
    float: "number",
    str: "string",
    list: "list",
    dict: "object",
    type(None): "any",
}
# Fields that programs compare with a constant. A `version` that is text names the release, which changes.
CONSTANTS = {".schema": str, ".version": int}
RECORDINGS = 3

Facts = set[tuple[str, str]]


def fields(value: object, path: str = "") -> Iterator[str]:
    if path:
        yield f"{path} {TYPES[type(value)]}"
    if CONSTANTS.get(path) is type(value):
        yield f"{path} ={value}"
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from fields(inner, f"{path}.{name}")
    elif isinstance(value, list):
        for inner in value:
            yield from fields(inner, f"{path}[]")


def containers(fact: str) -> Iterator[str]:
    """Returns the facts about lists and objects that follow from a fact about something in them."""
    for step in re.finditer(r"\[]|\.", fact):
        yield f"{fact[: step.start()]} {'object' if step[0] == '.' else 'list'}"


def documented_metrics(build: Build) -> Iterator[str]:
    # The page's folder depends on the release.
    page = next(build.source.glob("docs/**/metrics.md")).read_text()
    for name, kind, labels in re.findall(r"^\| `(kvkeep_\w+)` \| (\w+) \|(.*?)\|", page, re.MULTILINE):
        yield from [f"{name} {kind}", *(f"{name} label {label}" for label in re.findall(r"\w+", labels))]
    reasons = page.partition("<!-- begin reasons -->")[2]
    yield from (f"reason={reason}" for reason in re.findall(r"^\| `(\w+)` \|", reasons, re.MULTILINE))


def served_metrics(text: str) -> Iterator[str]:
    for name, labels in re.findall(r"^(\w+)(\{.*\})? ", text, re.MULTILINE):
        pairs = re.findall(r'(\w+)="(.*?)"', labels)
        yield from [name, *(f"{name} {label}" + f"={value}" * (label != "le") for label, value in pairs)]


def connector_metrics(build: Build) -> Iterator[str]:
    """Reads the tables of metrics and the loops that register them. The module cannot be imported without vLLM."""
    module = ast.parse((build.source / "python/kvkeep/connectors/vllm/metrics.py").read_text())
    tables = {ast.unparse(node.targets[0]): node.value for node in module.body if isinstance(node, ast.Assign)}
    loops = "\n\n".join(ast.unparse(node) for node in ast.walk(module) if isinstance(node, ast.For))
    registration = r"in (\w+)\.items\(\):\n.*\[(\w+)\]\(name=f'(.*?)'.*labelnames=([^,)]+)"
    for table, kind, pattern, labels in re.findall(registration, loops):
        yield from (f"{pattern.format(name=key.value)} {kind.lower()} with {labels}" for key in tables[table].keys)


def observe(build: Build) -> Facts:
    tour = Tour(build)
    found = {
        "documented metrics": documented_metrics(build),
        "served metrics": served_metrics(tour.scraped),
        "models and settings of the planner": re.findall(r"^[a-z]\S*", tour.planner_names, re.MULTILINE),
        "metrics of connectors": connector_metrics(build),
    }
    found |= {
        command: [fact for each in documents for fact in fields(each)] for command, documents in tour.printed.items()
    }
    return {(title, fact) for title, facts in found.items() for fact in facts}


observed = cache(observe)


def record(build: Build, release: Path) -> None:
    # What depends on timing is no guarantee, so only what every run shows is kept.
    runs = [observe(build) for _ in range(RECORDINGS)]
    nullable = {(title, fact.removesuffix(" any")) for title, fact in set.union(*runs) if fact.endswith(" any")}
    lines = []
    for title in sorted({title for title, _ in runs[0]}):
        facts = set()
        for fact in set.intersection(*({fact for of, fact in run if of == title} for run in runs)):
            path = fact.rpartition(" ")[0]
            facts.add(f"{path} any" if (title, path) in nullable else fact)
        parents = {parent for fact in facts for parent in containers(fact)}
        lines += [title, *sorted(f"  {fact}" for fact in facts - parents)]
    write_baseline(release / "outputs.txt", ABOUT, lines)


def breaks(build: Build, release: Path) -> list[str]:
    lines = read_baseline(release / "outputs.txt")
    today = observed(build)
    paths = {(title, fact.rpartition(" ")[0]) for title, fact in today}
    found = []
    title = ""
    for line in lines:
        fact = line.strip()
        path, _, kind = fact.rpartition(" ")
        if not line.startswith(" "):
            title = line
        elif (title, fact) not in today and not (kind == "any" and (title, path) in paths):
            found.append(f"{title}: `{fact}` is gone or has changed")
    return found
