"""Compares KVKeep with its best peer on a simulated host of eight H100s. docs/benchmarks.md describes the method.

A whole run, with no other flag than --jobs, replaces the host's figures in bench/results, the README and the docs.
After an interruption or a failure, the same command on the same commit runs only the missing cases.
KVKEEP_TRACES must name the folder of the public traces.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import asdict, replace
from pathlib import Path

from figures import host, pages, results

from . import ceiling, host_planned, host_rows
from .cases import CaseFailed
from .cli import StartCases, open_journal, positive
from .host_rows import HARDWARE, Contender, Outcome, Row
from .journal import Journal
from .specs import LLAMA_8B, Hardware
from .stores import PEERS, Store

TUNING_SEED = 0
SEEDS = (1, 2, 3)


def _with_other_router(contender: Contender) -> Contender:
    """A store that all engines share may not need a router that knows caches. One with a pool for each needs it most."""
    return replace(contender, router="sticky" if contender.store is Store.OFFLOADING else "least-loaded")


def _with_fewer_clients(contender: Contender) -> Contender:
    return replace(contender, client_share=2 / 3)


def _costs(journal: Journal) -> results.Result:
    """One case runs at a time, because they measure CPU time."""
    return {
        "block_bytes": LLAMA_8B.part_bytes,
        "dram": asdict(journal.start("CPU time in DRAM", ceiling.in_dram, False).result()),
        "tiny": asdict(journal.start("CPU time of tiny blocks", ceiling.in_dram, True).result()),
        "disk": asdict(journal.start("CPU time on the disk", ceiling.on_disk).result()),
    }


def _charged(costs: results.Result) -> Hardware:
    """Returns the hardware with KVKeep's CPU time and compression."""
    load, save, read, write = (
        sum(costs[tier][way].values()) / LLAMA_8B.part_bytes for tier in ("dram", "disk") for way in ("load", "save")
    )
    return replace(
        HARDWARE,
        disk_read=HARDWARE.disk_read * host.CODEC_RATIO,
        disk_write=HARDWARE.disk_write * host.CODEC_RATIO,
        cpu_per_byte=(load, save, max(0, read - load), max(0, write - save)),
    )


class _RowRun:
    def __init__(self, journal: Journal, row: Row, ours: Hardware) -> None:
        self._journal = journal
        self._row = row
        self._ours = ours

    def _start(self, contender: Contender, seed: int, peak_of_peer: float | None = None) -> Future[Outcome]:
        name = f"{self._row.name}, seed {seed}: {contender.store}, {contender}"
        hardware = self._ours if contender.store is Store.KVKEEP else HARDWARE
        is_paced = seed != TUNING_SEED
        return self._journal.start(
            name, host_rows.measure, self._row, hardware, contender, seed, is_paced, peak_of_peer
        )

    def _tune(self) -> list[tuple[Contender, Outcome]]:
        """Tries all settings, then another router with each store's best ones, and then fewer clients. The fastest
        comes first."""

        def ranked(contenders: list[Contender]) -> list[tuple[Contender, Outcome]]:
            runs = [(each, self._start(each, TUNING_SEED)) for each in contenders]
            return sorted(((each, run.result()) for each, run in runs), key=lambda tried: -tried[1].throughput)

        stores = (Store.KVKEEP, *PEERS)
        tried = [each for store in stores for each in host_rows.contenders(store)]
        for vary in (_with_other_router, _with_fewer_clients):
            fastest = [each for each, _ in ranked(tried)]
            tried += [vary(next(each for each in fastest if each.store is store)) for store in stores]
        return ranked(tried)

    def measure(self) -> results.Result:
        tuned = self._tune()
        ours = next(each for each, _ in tuned if each.store is Store.KVKEEP)
        peer = next(each for each, _ in tuned if each.store is not Store.KVKEEP)
        of_peer = [self._start(peer, seed) for seed in SEEDS]
        of_ours = [self._start(ours, seed, run.result().throughput) for seed, run in zip(SEEDS, of_peer, strict=True)]
        return {
            "name": self._row.name,
            "tuning": [_entry(each, [outcome]) for each, outcome in tuned],
            "ours": _entry(ours, [run.result() for run in of_ours]),
            "peer": _entry(peer, [run.result() for run in of_peer]),
            "planned": [round(host_planned.throughput(self._row, ours, seed), 3) for seed in SEEDS],
        }


def _entry(contender: Contender, outcomes: Sequence[Outcome]) -> results.Result:
    return {
        "store": str(contender.store),
        "settings": str(contender),
        "requests_per_s": [round(each.throughput, 3) for each in outcomes],
        "p90_ms": [round(each.p90 * 1e3) for each in outcomes if each.p90],
        "hits": [round(each.cached, 3) for each in outcomes],
        "gb_per_s": [[round(rate / 1e9, 1) for rate in each.bytes_per_s] for each in outcomes],
    }


def _simulate(journal: Journal, rows: Sequence[Row]) -> results.Result:
    costs = _costs(journal)
    print(host.ceiling(costs), flush=True)
    measured = []
    for row in rows:
        measured.append(_RowRun(journal, row, _charged(costs)).measure())
        print(f"\n{host.whole_row(measured[-1])}\n", flush=True)
    print(host.summary(measured))
    return {"costs": costs, "rows": measured}


def _run(given: argparse.Namespace, start_cases: StartCases, rows: Sequence[Row], is_whole: bool) -> None:
    origin = results.origin(results.ROOT) if is_whole else None
    kept = results.ROOT / f"target/bench/host-{origin['commit']}-{results.name_of(origin)}" if origin else given.keep
    with open_journal(given, start_cases, kept) as journal:
        result = _simulate(journal, rows)
    if origin:
        origin["command"] = f'make bench-host ARGS="--jobs {given.jobs}"'
        pages.publish(results.ROOT, results.HOST, origin | result)
        shutil.rmtree(kept)


def main(start_cases: StartCases, public_trace: Callable[[str], Path]) -> int:
    """Returns 1 if a case has failed."""
    rows = host_rows.rows(public_trace)
    parser = argparse.ArgumentParser(prog="make bench-host", description=__doc__)
    add = parser.add_argument
    add("--only", nargs="*", choices=rows, default=list(rows), help="these rows; none: only the CPU time")
    add(
        "--keep",
        type=Path,
        metavar="FOLDER",
        help="keep the cases of a partial run there, and reuse those that it holds",
    )
    add("--jobs", type=positive, default=1, help="cases at a time [default: 1]")
    add("--busy", action="store_true", help="run although other programs use the processors, and publish nothing")
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        is_whole = given == parser.parse_args([f"--jobs={given.jobs}"])
        _run(given, start_cases, [rows[name]() for name in given.only], is_whole)
    except results.BenchError as error:
        parser.error(str(error))
    except CaseFailed as failure:
        print(failure, file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0
