"""Compares KVKeep with its targets and its peers on a simulated H100. docs/benchmarks.md describes the method."""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Callable, Sequence

from .cases import CaseFailed, Cases
from .specs import LLAMA_8B, MODELS, PART_BYTES, Capacity
from .targets import TARGETS, Effort, Targets
from .workloads import CHAT, CLIENTS, DOCUMENTS, HIT_TOKENS, REQUESTS, TRIES


def _positive(word: str) -> int:
    if not word.isdecimal() or not int(word):
        raise argparse.ArgumentTypeError(f"{word} is not a positive whole number")
    return int(word)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make bench-pace", description=__doc__)
    add = parser.add_argument
    add("--only", nargs="+", choices=TARGETS, default=list(TARGETS), help="these targets")
    add("--models", nargs="+", choices=MODELS, help="[default: both]")
    add("--quick", action="store_true", help="8B, documents, 12 requests and 2 tries, without the longest hit")
    add("--divide", type=int, choices=(1, 2, 4, 8), default=8, help="divisor of GPU cache, DRAM and disk [default: 8]")
    add("--requests", type=_positive, help=f"for each number of clients [default: {REQUESTS}]")
    add("--tries", type=_positive, help=f"of each hit [default: {TRIES}]")
    add("--jobs", type=_positive, default=1, help="cases at a time [default: 1]")
    return parser.parse_args()


def _line(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def _head(*names: str) -> None:
    print()
    _line(*names)
    _line(*["---"] * len(names))


def _print_setup(targets: Targets, capacity: Capacity) -> None:
    model, hardware = targets.model, targets.hardware
    gb = model.token_bytes * model.ranks / 1e9
    load, save, read, write = (f"{cost * 1e9:.3f}" for cost in hardware.cpu_per_byte)
    print(
        f"\n## Simulated: Llama {model.name} on {model.ranks} x H100\n\n"
        f"No GPU was used. {PART_BYTES:,} bytes stand for the {model.part_bytes:,} of a block on one rank.\n"
        f"The traces have {capacity.gpu * gb:.0f} GB of KV cache, {capacity.dram * gb:.0f} GB of DRAM and "
        f"{capacity.disk * gb:.0f} GB of disk. Each link moves {hardware.to_gpu / 1e9:.0f} GB/s, and the disk reads "
        f"{hardware.disk_read / 1e9:.0f} or writes {hardware.disk_write / 1e9:.0f} GB/s.\n"
        f"KVKeep's CPU seconds per GB, measured here and charged to {hardware.cores_per_gpu * model.ranks} cores: "
        f"load {load}, save {save}, and in addition {read} from the disk and {write} to it."
    )


def _print_targets(targets: Targets, names: Sequence[str]) -> bool:
    """Returns whether all cases have run."""
    _head("what", "simulated result", "target", "met")
    is_whole = True
    for name in names:
        try:
            for row in TARGETS[name](targets):
                _line(row.what, row.result, row.target, "yes" if row.is_met else "**no**")
        except CaseFailed as failure:
            print(failure, file=sys.stderr)
            _line(name, "a case has failed", "", "**no**")
            is_whole = False
    return is_whole


def _print_curves(targets: Targets) -> None:
    print("\nSimulated requests per second (mean / p90 first token in ms), and bytes for each distinct one:")
    _head("trace", "x DRAM", "store", *(f"{n} clients" for n in CLIENTS), "hits", "loaded", "saved", "read", "written")
    for (trace, size, store), run in sorted(targets.served.items(), key=lambda each: (each[0][0].name, each[0][1])):
        if run.exception() is None:
            served = run.result()
            moved = (f"{ratio:.2f}" for ratio in served.moved)
            _line(trace.name, size or "", store, *served.points, f"{served.cached:.0%}", *moved)


def main(start_cases: Callable[[int], Cases]) -> int:
    """Returns 1 if a case has failed. A missed target is a result."""
    given, is_whole = _arguments(), True
    capacity = Capacity().divided(given.divide)
    if given.quick:
        effort = Effort(capacity, (DOCUMENTS,), given.requests or 12, HIT_TOKENS[:-1], given.tries or 2)
    else:
        effort = Effort(capacity, (CHAT, DOCUMENTS), given.requests or REQUESTS, HIT_TOKENS, given.tries or TRIES)
    with contextlib.closing(start_cases(given.jobs)) as cases:
        for name in given.models or ([LLAMA_8B.name] if given.quick else MODELS):
            targets = Targets(cases, MODELS[name], effort)
            _print_setup(targets, capacity)
            is_whole &= _print_targets(targets, given.only)
            if targets.served:
                _print_curves(targets)
    return int(not is_whole)
