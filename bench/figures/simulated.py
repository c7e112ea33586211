"""The tables of `make bench-pace`."""

from collections.abc import Iterator

from .markdown import table
from .results import Result

OURS, OFFLOADING = "KVKeep", "vLLM's offloading"
HEADLINE_CLIENTS = 4


def _curve(curve: Result) -> list[object]:
    points = zip(curve["requests_per_s"], curve["mean_ms"], curve["p90_ms"], strict=True)
    cells = [f"{rate:.2f} ({mean:.0f} / {p90:.0f})" for rate, mean, p90 in points]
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
        table(["what", "simulated result", "target", "met"], rows),
    ]
    if model["curves"]:
        loads = [f"{count} clients" for count in model["clients"]]
        head = ["trace", "x DRAM", "store", *loads, "hits", "loaded", "saved", "read", "written"]
        pieces.append("Simulated requests per second (mean / p90 first token in ms), and bytes for each distinct one:")
        pieces.append(table(head, map(_curve, model["curves"])))
    return "\n\n".join(pieces)


def _against_offloading(model: Result) -> Iterator[list[str]]:
    curves = {(curve["trace"], curve["working_set"], curve["store"]): curve for curve in model["curves"]}
    at = model["clients"].index(HEADLINE_CLIENTS)
    for (trace, size, store), theirs in curves.items():
        if store == OFFLOADING:
            cells = [model["name"], f"{trace}, {size} x DRAM"]
            for figure, digits in (("requests_per_s", 2), ("mean_ms", 0)):
                a, b = curves[trace, size, OURS][figure][at], theirs[figure][at]
                cells.append(f"**{100 * (a / b - 1):+.0f} %** ({a:.{digits}f} against {b:.{digits}f})")
            yield cells


def texts(result: Result) -> dict[str, str]:
    """Returns each generated text by its name."""
    source = f"Simulated at commit `{result['commit']}` ({result['processor']})"
    head = ["simulated engine", "working set", "requests per second", "mean time to first token, ms"]
    compared = table(head, (row for model in result["models"] for row in _against_offloading(model)))
    return {
        "simulated": f"{compared}\n\n{source}, with {HEADLINE_CLIENTS} clients.",
        "simulated-run": "\n\n".join([f"{source} by `{result['command']}`.", *map(section, result["models"])]),
    }
