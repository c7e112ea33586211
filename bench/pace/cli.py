"""Compares KVKeep with its targets and its peers on a simulated H100. docs/benchmarks.md describes the method.

A whole run, with no other flag than --jobs, replaces the simulated figures in bench/results, the README and the docs.
After an interruption or a failure, the same command on the same commit runs only the missing cases.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from figures import pages, results, simulated

from . import planned, published
from .cases import CaseFailed, Cases
from .journal import Journal
from .specs import LLAMA_8B, MODELS, PART_BYTES, Capacity
from .targets import TARGETS, Effort, Row, Targets
from .workloads import CHAT, CLIENTS, DOCUMENTS, HIT_TOKENS, REQUESTS, SEEDS, TRIES

StartCases = Callable[[int, Sequence[str]], Cases]
FAILED = "a case has failed"


def positive(word: str) -> int:
    if not word.isdecimal() or not int(word):
        raise argparse.ArgumentTypeError(f"{word} is not a positive whole number")
    return int(word)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="make bench-pace", description=__doc__)
    add = parser.add_argument
    add("--only", nargs="+", choices=TARGETS, default=list(TARGETS), help="these targets")
    add("--models", nargs="+", choices=MODELS, help="[default: both]")
    add(
        "--quick", action="store_true", help="8B, documents, one seed, 12 requests and 2 tries, without the longest hit"
    )
    add("--divide", type=int, choices=(1, 2, 4, 8), default=8, help="divisor of GPU cache, DRAM and disk [default: 8]")
    add("--requests", type=positive, help=f"for each number of clients [default: {REQUESTS}]")
    add("--tries", type=positive, help=f"of each hit [default: {TRIES}]")
    add("--seeds", type=positive, help=f"of each workload [default: {SEEDS}]")
    add(
        "--keep",
        type=Path,
        metavar="FOLDER",
        help="keep the cases of a partial run there, and reuse those that it holds",
    )
    add("--jobs", type=positive, default=1, help="cases at a time [default: 1]")
    add("--busy", action="store_true", help="run although other programs use the processors, and publish nothing")
    add("--plan", action="store_true", help="simulate nothing, and compare `kvkeep plan` with the recorded run")
    return parser


def _setup(targets: Targets, capacity: Capacity) -> str:
    model = targets.model
    hardware = targets.hardware
    gb = model.token_bytes * model.ranks / 1e9
    load, save, read, write = (f"{cost * 1e9:.3f}" for cost in hardware.cpu_per_byte)
    return (
        f"No GPU was used. {PART_BYTES:,} bytes stand for the {model.part_bytes:,} of a block on one rank.\n"
        f"The traces have {capacity.gpu * gb:.0f} GB of KV cache, {capacity.dram * gb:.0f} GB of DRAM and "
        f"{capacity.disk * gb:.0f} GB of disk. Each link moves {hardware.to_gpu / 1e9:.0f} GB/s, and the disk reads "
        f"{hardware.disk_read / 1e9:.0f} or writes {hardware.disk_write / 1e9:.0f} GB/s.\n"
        f"KVKeep's CPU seconds per GB, measured here and charged to {hardware.cores_per_gpu * model.ranks} cores: "
        f"load {load}, save {save}, and in addition {read} from the disk and {write} to it."
    )


def _rows(targets: Targets, names: Sequence[str]) -> Iterator[Row]:
    for name in names:
        print(f"Llama {targets.model.name}: {name} ...", file=sys.stderr)
        try:
            yield from TARGETS[name](targets)
        except CaseFailed as failure:
            print(failure, file=sys.stderr)
            yield Row(name, FAILED, "", False)


def _measure(targets: Targets, capacity: Capacity, names: Sequence[str]) -> results.Result:
    return {
        "name": f"Llama {targets.model.name} on {targets.model.ranks} x H100",
        "setup": _setup(targets, capacity),
        "targets": [asdict(row) | {"is_met": bool(row.is_met)} for row in _rows(targets, names)],
        "clients": list(CLIENTS),
        "curves": targets.curves(),
    }


def _simulate(given: argparse.Namespace, journal: Journal) -> results.Result:
    capacity = Capacity().divided(given.divide)
    if given.quick:
        effort = Effort(capacity, (DOCUMENTS,), 12, HIT_TOKENS[:-1], tries=2, seeds=1)
    else:
        effort = Effort(capacity, (CHAT, DOCUMENTS), REQUESTS, HIT_TOKENS, TRIES, SEEDS)
    effort = replace(
        effort, **{name: vars(given)[name] for name in ("requests", "tries", "seeds") if vars(given)[name]}
    )
    whole, device = (
        journal.start("vLLM's published measurements", published.repeat, charges_cpu).result()
        for charges_cpu in (True, False)
    )
    repeated = [
        (what, real, round(ms, 2), round(row[-1], 2)) for (what, real, ms), row in zip(whole, device, strict=True)
    ]
    print(simulated.against_h100(repeated), flush=True)
    models = []
    for name in given.models or ([LLAMA_8B.name] if given.quick else MODELS):
        models.append(_measure(Targets(journal, MODELS[name], effort), capacity, given.only))
        print(f"\n{simulated.section(models[-1])}\n", flush=True)
    return {"requests": effort.requests, "published": repeated, "models": models}


@contextlib.contextmanager
def open_journal(given: argparse.Namespace, start_cases: StartCases, kept: Path | None) -> Iterator[Journal]:
    """`kept`: the folder for the finished cases. None: they are not kept."""
    if kept:
        print(f"Finished cases are kept in {kept}, so the same command continues this run.", file=sys.stderr)
    cases = start_cases(given.jobs, ("pace.peers", "pace.peer_lmcache"))
    with (
        tempfile.TemporaryDirectory() as scratch,
        contextlib.closing(Journal(cases, kept or Path(scratch), given.jobs, not given.busy)) as journal,
    ):
        yield journal


def _run(given: argparse.Namespace, start_cases: StartCases, is_whole: bool) -> int:
    origin = results.origin(results.ROOT) if is_whole else None
    kept = results.ROOT / f"target/bench/pace-{origin['commit']}-{results.name_of(origin)}" if origin else given.keep
    with open_journal(given, start_cases, kept) as journal:
        result = _simulate(given, journal)
    if any(row["result"] == FAILED for model in result["models"] for row in model["targets"]):
        return 1
    if origin:
        origin["command"] = f'make bench-pace ARGS="--jobs {given.jobs}"'
        result["planner"] = planned.summary(list(planned.differences(result)))
        pages.publish(results.ROOT, results.SIMULATED, origin | result)
        shutil.rmtree(kept)
    return 0


def main(start_cases: StartCases) -> int:
    """Returns 1 if a case has failed. A missed target is a result."""
    parser = _parser()
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if given.plan:
            print(planned.report())
            return 0
        return _run(given, start_cases, is_whole=given == parser.parse_args([f"--jobs={given.jobs}"]))
    except results.BenchError as error:
        parser.error(str(error))
    except KeyboardInterrupt:
        return 130
