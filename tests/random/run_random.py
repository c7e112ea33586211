"""Runs every random test with fresh seeds, and prints how to repeat each failure.

The tests run in groups. Each group gets one turn, and the remaining time goes to whichever has had the least. No turn begins that is
expected to end after the given time, and none is cut short.
"""

import argparse
import math
import multiprocessing
import multiprocessing.connection
import os
import secrets
import signal
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "ops/dev/ci"))

from checkout import ROOT
from random_groups import LOST_HIT_RATE, TOO_SHORT, Case, Group, Verdict, groups
from random_tests import find
from suite_runner import INSTALL_MINUTES, PATIENCE, Outcome, execute, say

SEED_STEP = 10_007
"""The distance between the seeds of two turns: more than any test takes, and a prime, because some tests choose by a remainder."""
MAX_FAILED_TURNS = 3
SIGNIFICANCE = 0.001
"""The lost hits fail the run if the stated rate would give so many with less than this probability."""
MAX_REASON_CHARACTERS = 300


@dataclass(frozen=True)
class Turn:
    seed: int
    log: Path
    minutes: float
    cases: list[Case]

    def has(self, verdict: Verdict) -> bool:
        return any(case.verdict is verdict for case in self.cases)


@dataclass(eq=False)
class Record:
    """The turns that a group has had."""

    group: Group
    turns: list[Turn] = field(default_factory=list)
    left_out: str = ""
    """Why it gets none."""

    @property
    def minutes(self) -> float:
        return sum(turn.minutes for turn in self.turns)

    @property
    def expected_minutes(self) -> float:
        return self.turns[-1].minutes if self.turns else self.group.minutes

    def count(self, verdict: Verdict) -> int:
        return sum(case.verdict is verdict for turn in self.turns for case in turn.cases)

    def wants_turn(self) -> bool:
        """A group that keeps failing, or that skips everything, would only take the time of the others."""
        if self.left_out or sum(turn.has(Verdict.FAILED) for turn in self.turns) >= MAX_FAILED_TURNS:
            return False
        return not self.turns or any(case.verdict is not Verdict.NOT_RUN for case in self.turns[-1].cases)


def next_to_run(waiting: Sequence[Record], running: Sequence[Record], minutes_left: float, jobs: int) -> Record | None:
    """No group repeats while another waits for its first turn, and the cheapest goes first."""
    fitting = [each for each in waiting if each.wants_turn() and each.expected_minutes <= minutes_left]
    new = [each for each in fitting if not each.turns]
    is_time_for_all = sum(each.expected_minutes for each in new) <= minutes_left * jobs
    candidates = new or fitting
    if any(each.group.is_engine for each in running):
        candidates = [each for each in candidates if not each.group.is_engine]

    def can_wait(record: Record) -> bool:
        """The engines run one after the other, and a long group would not fit any more."""
        return not is_time_for_all or not (record.group.is_engine or record.expected_minutes > minutes_left / 2)

    return min(candidates, key=lambda each: (each.minutes, can_wait(each), each.group.minutes), default=None)


def play(group: Group, seed: int, log: Path) -> None:
    """Runs a turn in a process of its own, whose output is the log."""
    # At an interrupt, the runner terminates this process. The exit lets `execute` end the command.
    signal.signal(signal.SIGINT, lambda *_: None)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    sys.stdout = log.open("w")
    for descriptor in (1, 2):
        os.dup2(sys.stdout.fileno(), descriptor)
    # The commands that repeat a failure rely on the default.
    os.environ.pop("KVKEEP_ROUNDS", None)
    say(f"{group.name}: {group.command(seed)}")
    outcome = execute(group.command(seed), PATIENCE * group.minutes + INSTALL_MINUTES)
    say(outcome.value)
    sys.exit(outcome is not Outcome.PASSED)


def cases_of(group: Group, seed: int, log: str, has_passed: bool) -> list[Case]:
    """Returns the cases of a turn, with a failure for whatever they leave unexplained."""
    cases = list(group.cases(seed, log, has_passed))
    reported = {word for case in cases for word in case.name.partition("[")[0].split("::")}
    is_explained = has_passed or any(
        case.verdict in (Verdict.FAILED, Verdict.LOST_HIT) or case.why == TOO_SHORT for case in cases
    )
    missing = [test.name for test in group.tests if test.name not in reported]
    if missing or not cases or not is_explained:
        end = " ".join(log.strip().splitlines()[-2:])
        why = f"{len(missing)} tests have no result, such as {missing[0]}. {end}" if missing else end
        cases.append(Case("the turn", Verdict.FAILED, why))
    return cases


def run(records: Sequence[Record], minutes: float, jobs: int, first_seed: int, folder: Path, is_once: bool) -> None:
    began = time.monotonic()
    running: dict[int, tuple[Record, multiprocessing.process.BaseProcess, int, Path, float]] = {}

    def progress(text: str) -> None:
        say(f"[{(time.monotonic() - began) / 60:4.1f} min] {text}")

    def start_next() -> bool:
        busy = [record for record, *_ in running.values()]
        waiting = [each for each in records if each not in busy and not (is_once and each.turns)]
        if not (record := next_to_run(waiting, busy, minutes - (time.monotonic() - began) / 60, jobs)):
            return False
        seed = first_seed + SEED_STEP * len(record.turns)
        log = folder / f"{record.group.name}-{seed}.log"
        progress(f"{record.group.name} begins with seed {seed}")
        process = multiprocessing.get_context("fork").Process(target=play, args=(record.group, seed, log))
        process.start()
        running[process.sentinel] = record, process, seed, log, time.monotonic()
        return True

    try:
        while True:
            while len(running) < jobs and start_next():
                pass
            if not running:
                return
            if not (ended := multiprocessing.connection.wait(list(running), timeout=60)):
                progress(f"still running: {', '.join(record.group.name for record, *_ in running.values())}")
            for sentinel in [each for each in running if each in ended]:
                record, process, seed, log, started = running.pop(sentinel)
                process.join()
                cases = cases_of(record.group, seed, log.read_text(errors="replace"), process.exitcode == 0)
                turn = Turn(seed, log, (time.monotonic() - started) / 60, cases)
                record.turns.append(turn)
                counts = Counter(case.verdict.value for case in cases)
                progress(f"{record.group.name}: {', '.join(f'{count} {word}' for word, count in counts.items())}")
                print_cases(record.group, turn, Verdict.FAILED)
                if not turn.has(Verdict.FAILED) and not turn.has(Verdict.LOST_HIT):
                    log.unlink()
    finally:
        for _, process, *_ in running.values():
            process.terminate()
            process.join()


def print_cases(group: Group, turn: Turn, verdict: Verdict) -> None:
    for case in turn.cases:
        if case.verdict is verdict:
            whole_turn = f"python3 -B tests/random/run_random.py --once --seed {turn.seed} {group.name}"
            print(f"\nFAILED in {group.name}: {case.name}\n  {case.why[:MAX_REASON_CHARACTERS]}")
            print(f"  repeat: {case.repeat or whole_turn}\n  log:    {turn.log}", flush=True)


def chance_of_at_least(count: int, trials: int, rate: float) -> float:
    chance = (1 - rate) ** trials
    fewer = 0.0
    for each in range(count):
        fewer += chance
        chance *= (trials - each) / (each + 1) * rate / (1 - rate)
    return 1 - fewer


def check_lost_hits(record: Record) -> bool:
    """Prints the rate of the lost hits, and returns whether the stated one explains it."""
    if not (lost := record.count(Verdict.LOST_HIT)):
        return True
    sequences = lost + record.count(Verdict.PASSED)
    is_as_stated = chance_of_at_least(lost, sequences, LOST_HIT_RATE) >= SIGNIFICANCE
    relation = "which agrees with" if is_as_stated else "which is significantly MORE than"
    stated = f"the known rate of 1 in {1 / LOST_HIT_RATE:.0f}"
    print(f"\n{record.group.name}: {lost} of {sequences} sequences lost a hit, {relation} {stated}")
    if not is_as_stated:
        for turn in record.turns:
            print_cases(record.group, turn, Verdict.LOST_HIT)
    return is_as_stated


def report(records: Sequence[Record]) -> bool:
    """Prints the summary, and returns whether something has passed and nothing has failed."""
    print(f"\n{'group':20}{'turns':>6}{'minutes':>9}{''.join(f'{verdict.value:>11}' for verdict in Verdict)}")
    for record in records:
        counts = "".join(f"{record.count(verdict) or '-':>11}" for verdict in Verdict)
        print(f"{record.group.name:20}{len(record.turns):6}{record.minutes:9.1f}{counts}")
    print()
    for record in records:
        if not record.turns:
            why = record.left_out or f"a turn takes about {record.group.minutes:g} minutes, and fewer were left"
            print(f"NOT RUN: {record.group.name}: {why}")
        cases = [case for turn in record.turns for case in turn.cases if case.verdict is Verdict.NOT_RUN]
        for (name, why), count in Counter((case.name.partition("[")[0], case.why) for case in cases).items():
            print(f"NOT RUN: {record.group.name}: {name} ({count}x): {why}")
    failed = sum(not check_lost_hits(record) for record in records)
    for record in records:
        for turn in record.turns:
            print_cases(record.group, turn, Verdict.FAILED)
    failed += sum(record.count(Verdict.FAILED) for record in records)
    passed = sum(record.count(Verdict.PASSED) for record in records)
    ran = sum(bool(record.turns) for record in records)
    print()
    say(f"{passed} cases passed and {failed} failed, in {ran} of {len(records)} groups")
    return passed > 0 and failed == 0


def is_complete(records: Sequence[Record]) -> bool:
    """Returns whether every group has run, and no case was too short for a result. In CI, an unlisted skip fails by itself."""
    cases = [case for record in records for turn in record.turns for case in turn.cases]
    return all(record.turns for record in records) and all(case.why != TOO_SHORT for case in cases)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", metavar="GROUP", help="run only these groups, even if they install or compile much")
    add("--minutes", type=float, default=30, help="the time of the run (default: 30)")
    add("--once", action="store_true", help="give each group exactly one turn, however long that takes")
    add("--strict", action="store_true", help="also fail if a group cannot run, or a case is too short for a result")
    add("--seed", type=int, default=secrets.randbelow(10**9), help="the seed of each first turn (default: a fresh one)")
    add("--jobs", type=int, default=len(os.sched_getaffinity(0)) + 1, help="turns at a time (default: processors + 1)")
    add("--list", action="store_true", help="print the groups and their tests instead of running them")
    flags = parser.parse_args()
    if not (flags.minutes > 0 and flags.jobs > 0 and flags.seed >= 0):
        parser.error("--minutes and --jobs must be above 0, and --seed must not be negative")
    known = groups(ROOT, find(ROOT))
    if unknown := set(flags.names) - {group.name for group in known}:
        parser.error(f"there is no group {', '.join(sorted(unknown))}. Choose from {', '.join(g.name for g in known)}")
    records = [Record(group, left_out=group.lacks) for group in known if not flags.names or group.name in flags.names]
    for record in records:
        if record.group.costs and not record.left_out and not flags.names:
            record.left_out = f"{record.group.costs}, so it runs only if named: ARGS={record.group.name}"
    if flags.list:
        for record in records:
            print(f"{record.group.name:20}{record.group.minutes:4g} minutes  {record.left_out}".rstrip())
            for test in record.group.tests:
                print(f"    {test.file}  {test.name}")
        return

    folder = ROOT / "target/random"
    folder.mkdir(parents=True, exist_ok=True)
    length = "one turn each" if flags.once else f"{flags.minutes:g} minutes"
    say(f"random tests from seed {flags.seed}: {length}, {flags.jobs} groups at a time, with logs in {folder}")
    for record in records:
        if record.left_out:
            say(f"{record.group.name} is left out: {record.left_out}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        run(records, math.inf if flags.once else flags.minutes, flags.jobs, flags.seed, folder, flags.once)
    except KeyboardInterrupt:
        for record in records:
            record.left_out = record.left_out or "the run was interrupted"
        report(records)
        sys.exit("kvkeep: the run was interrupted")
    if not report(records):
        sys.exit(1)
    if flags.strict and not is_complete(records):
        sys.exit("kvkeep: --strict needs a result from everything that is listed as NOT RUN")


if __name__ == "__main__":
    main()
