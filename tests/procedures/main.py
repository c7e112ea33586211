"""Runs seeded sequences of an operator's actions against a real server, and compares it with a model after each."""

import argparse
import contextlib
import mmap
import os
import shlex
import sys
import tempfile
import time
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import clusters.sequence
import orchestration.sequence
import sequence
from orchestration.pods import CLOCK_VARIABLE
from storage import Storage
from testbed import program
from testbed.minio import Minio

COMMAND = "ops/dev/run --script tests/procedures/main.py"
MAX_REPORTS_PER_GUARANTEE = 2


def folder_with_programs(text):
    if not all((Path(text) / program).is_file() for program in ("kvkeepd", "kvkeepctl")):
        raise argparse.ArgumentTypeError(f"{text} must be a folder with kvkeepd and kvkeepctl")
    return Path(text).resolve()


def can_set_clock(programs: Path) -> bool:
    with (programs / "kvkeepd").open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as server:
        return server.find(CLOCK_VARIABLE.encode()) >= 0


def parse_options(arguments=None):
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    add = parser.add_argument
    programs = {"type": folder_with_programs, "metavar": "FOLDER"}
    add("--seed", type=int, default=1, help="first seed (default: 1)")
    add("--seeds", type=int, default=1, help="number of sequences (default: 1)")
    add("--jobs", type=int, default=os.cpu_count(), help="sequences at a time (default: one for each processor)")
    add("--programs", default=program("kvkeepd").parent, help="programs to test (default: of ops/dev/run)", **programs)
    add("--old-programs", help="programs of an older release, with which a quarter of the sequences begin", **programs)
    add("--cluster", action="store_true", help="draw the actions of an admin of a cluster without an archive instead")
    add("--kubernetes", action="store_true", help="draw what Kubernetes does to such a cluster, on local processes")
    add("--short", action="store_true", help="with --cluster or --kubernetes, draw only two or three actions")
    add("--s3", action="store_true", help="give every sequence an archive in MinIO, which ops/dev/with-s3 provides")
    add("--without", nargs="+", default=[], metavar="ACTION", help="never draw these actions, named as in the summary")
    add("--wait-s", type=float, default=60, help="longest wait for background work of the server (default: 60)")
    add("--keep", action="store_true", help="keep the folders and the server's log of a sequence that fails")
    options = parser.parse_args(arguments)
    if options.cluster and options.kubernetes:
        parser.error("choose either --cluster or --kubernetes")
    if (options.cluster or options.kubernetes) and (options.s3 or options.old_programs):
        parser.error("--cluster and --kubernetes draw neither an archive nor upgrades")
    if options.kubernetes and "set_wrong_clock" not in options.without and not can_set_clock(options.programs):
        parser.error("only the clock of a debug build can be set: use one, or add --without set_wrong_clock")
    return options


def command_for(seed, options):
    words = [*COMMAND.split(), "--seed", seed, "--keep", "--programs", options.programs]
    words += ["--old-programs", options.old_programs] if options.old_programs else []
    words += ["--cluster"] if options.cluster else []
    words += ["--kubernetes"] if options.kubernetes else []
    words += ["--short"] if options.short else []
    words += ["--without", *options.without] if options.without else []
    words = ["ops/dev/with-s3", *words, "--s3"] if options.s3 else words
    build = [
        f"{name}={os.environ[name]}" for name in ("PROFILE", "KVKEEP_NATIVE", "KVKEEP_PACKAGE") if name in os.environ
    ]
    return shlex.join([*build, *map(str, words)])


def print_summary(actions, seconds, outcomes):
    print(f"\n{'action':28}{'count':>7}{'CPU s':>9}{'wall s':>9}")
    for name, count in sorted(actions.items()):
        print(f"{name:28}{count:7}{seconds[name, 'cpu']:9.1f}{seconds[name, 'wall']:9.1f}")
    print(f"\n{'count':>7}  outcome")
    for outcome, count in sorted(outcomes.items()):
        print(f"{count:7}  {outcome}")
    print()


@contextlib.contextmanager
def bucket():
    with tempfile.TemporaryDirectory(prefix="kvkeep-minio-") as folder, Minio(Path(folder) / "s3") as server:
        yield Storage("s3://kvkeep", Path(folder) / "s3/kvkeep", server.start().variables)


def main():
    options = parse_options()
    began = time.monotonic()
    actions = Counter()
    seconds = Counter()
    outcomes = Counter()
    failures = defaultdict(list)
    seeds = range(options.seed, options.seed + options.seeds)
    mode = orchestration.sequence if options.kubernetes else clusters.sequence if options.cluster else sequence
    with (
        bucket() if options.s3 else contextlib.nullcontext() as options.bucket,
        ProcessPoolExecutor(min(options.jobs, options.seeds)) as pool,
    ):
        for done, result in enumerate(pool.map(partial(mode.run, options=options), seeds), 1):
            actions.update(result.actions)
            seconds.update(result.seconds)
            outcomes.update(result.outcomes)
            if guarantee := result.broken_guarantee:
                failures[guarantee].append(result.seed)
            if options.seeds == 1 or (guarantee and len(failures[guarantee]) <= MAX_REPORTS_PER_GUARANTEE):
                print(f"\nseed {result.seed}\n{result.report}\nrepeat: {command_for(result.seed, options)}", flush=True)
            if done % 100 == 0:
                print(f"{done} sequences, {sum(map(len, failures.values()))} failed", flush=True)

    print_summary(actions, seconds, outcomes)
    if not options.old_programs and mode is sequence:
        print("Upgrades were left out: --old-programs names the programs of an older release.")
    for guarantee, failed in failures.items():
        print(f"BROKEN: {guarantee}. Seeds: {' '.join(map(str, failed))}")
    cpu = sum(value for (_, kind), value in seconds.items() if kind == "cpu")
    failed = sum(map(len, failures.values()))
    print(f"{options.seeds} sequences, {failed} failed, in {time.monotonic() - began:.0f} s with {cpu:.0f} s of CPU")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
