"""What the benchmarks that alternate between KVKeep and another store have in common: flags, order and results."""

import argparse
import json
import os
import statistics
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path

OURS = "KVKeep"
Runs = dict[str, list[dict[str, float]]]
"""For each store, its figures in each pair."""


def parse_flags(description: str, cases: Iterable[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=list(cases), default=list(cases), help="default: all cases")
    parser.add_argument("--pairs", type=int, default=9, help="default: 9")
    parser.add_argument("--quick", action="store_true", help="move little data, only to see that it works")
    parser.add_argument("--alone", action="store_true", help="run only KVKeep, for a profile")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the figures of every run")
    flags = parser.parse_args()
    if flags.pairs < 1:
        parser.error("--pairs must be at least 1")
    return flags


def in_turn(stores: Sequence[str], pair: int) -> Sequence[str]:
    return stores[:: -1 if pair % 2 else 1]


def folder_on_disk() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="kvkeep-bench-", dir=os.environ.get("KVKEEP_TEST_DIR", "/var/tmp"))


class Results:
    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._cases: dict[str, Runs] = {}

    def add(self, case: str, store: str, figures: dict[str, float]) -> None:
        self._cases.setdefault(case, {}).setdefault(store, []).append(figures)
        print(f"  {case}, {store}:", ", ".join(f"{name} {value:.2f}" for name, value in figures.items()), flush=True)
        if self._file:
            self._file.write_text(json.dumps(self._cases))

    def print_ratios(self, case: str, figure: str) -> None:
        runs = self._cases[case]
        for peer in sorted(runs.keys() - {OURS}):
            ratios = [ours[figure] / theirs[figure] for ours, theirs in zip(runs[OURS], runs[peer], strict=True)]
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
            print(f"{case}, {figure}: {statistics.median(ratios):.2f} of {peer} ({spread})", flush=True)
