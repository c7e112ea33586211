"""Says whether the present commit may be released, and runs the suites of ops/dev/ci/suites.toml that have yet to pass on it.

The results go into ops/dev/ci/record.jsonl. Commit that file to continue on another machine.
"""

import argparse
import fcntl
import math
import os
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace

import checkout
from run_suites import named
from suite import Suite, When, code_digest, read_suites
from suite_results import Record
from suite_runner import OVERTIME_MINUTES, Outcome, Runner, execute, say, stop_on_signals

PREPARE = "ops/deps/test-tools && make debug"
BUILD_MINUTES = 120
LOGS = checkout.ROOT / "target/test-logs/release"
FOREIGN_VARIABLES = re.compile(
    r"(KVKEEP|PYTEST|NEXTEST|PROPTEST)_.*|CARGO_(BUILD_)?TARGET(_DIR)?|PYTHONOPTIMIZE"
    r"|MAKEFLAGS|MFLAGS|PROFILE|PACKAGE|PROGRAMS|TARGETS|ARGS|SUITES|MINUTES"
)
"""These would make a suite test other programs, fewer cases or old seeds."""
HARMLESS_VARIABLES = {"KVKEEP_TRACES", "KVKEEP_TEST_OPENAPI", "KVKEEP_TEST_PATIENCE", "KVKEEP_ENGINES_PYTHON"}


def set_environment() -> None:
    for name in list(os.environ):
        if FOREIGN_VARIABLES.fullmatch(name) and name not in HARMLESS_VARIABLES:
            del os.environ[name]
    # With this, a skipped test fails unless tests/skips.txt names it.
    os.environ["CI"] = "true"


def without_result(suites: Sequence[Suite], record: Record, content: Mapping[str, str]) -> list[Suite]:
    """A failure is a result too: repeating a suite until it passes would hide the bug that it has found."""
    return [suite for suite in suites if not record.on_content(suite.name, suite.digest(content))]


def run(suites: Sequence[Suite], record: Record, minutes: float) -> None:
    runner = Runner(minutes, record, LOGS)
    left_out = list(suites)
    if any(suite.minutes <= minutes for suite in suites):
        if os.geteuid() != 0:
            say("WARNING: without root, the suites that need it will fail")
        set_environment()
        outcome = execute(PREPARE, min(BUILD_MINUTES, minutes + OVERTIME_MINUTES))
        if outcome is not Outcome.PASSED:
            say(f"no suite can run, because of `{PREPARE}`: {outcome.value}")
            return
        # The limit holds for every suite, even for one that CI runs however late it is.
        left_out = runner.run_all(replace(suite, when=When.RELEASE) for suite in suites)
    if left_out:
        shortest = min(left_out, key=runner.minutes_for)
        needed = math.ceil(runner.minutes_for(shortest))
        say(f"no time was left for {len(left_out)} suites. The shortest, {shortest.name}, needs about {needed} minutes")


def run_alone(suites: Sequence[Suite], record: Record, minutes: float) -> None:
    """Two checks in one checkout would disturb each other's suites."""
    LOGS.mkdir(parents=True, exist_ok=True)
    with (LOGS / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("kvkeep: another release check is running in this checkout. MINUTES=0 shows how far it is")
        try:
            run(suites, record, minutes)
        except KeyboardInterrupt:
            say("the check was interrupted. The results of the suites that had ended are on record")


def report(suites: Sequence[Suite], record: Record, content: Mapping[str, str]) -> bool:
    """Prints the table, and returns whether every suite has passed."""
    code = code_digest(content)
    failed = []
    remaining = []
    print(f"\n{'suite':24}{'state':9}{'minutes':>7}  last result (UTC)")
    for suite in suites:
        results = record.of(suite.name)
        result = record.on_content(suite.name, suite.digest(content))
        if result is None:
            remaining.append(suite)
            detail = f"{results[-1].ended}, on other content" if results else "none"
            print(f"{suite.name:24}{'remains':9}{suite.minutes:7.0f}  {detail}")
        elif result.passed:
            failures = sum(each.code == code and not each.passed for each in results)
            doubt = f", but it has also failed on this code ({failures}x)" if failures else ""
            print(f"{suite.name:24}{'passed':9}{result.minutes:7.1f}  {result.ended}{doubt}")
        else:
            failed.append(suite.name)
            print(f"{suite.name:24}{'FAILED':9}{result.minutes:7.1f}  {result.ended}")

    print()
    passed = len(suites) - len(failed) - len(remaining)
    minutes = sum(suite.minutes for suite in remaining)
    say(f"passed: {passed}, failed: {len(failed)}, remaining: {len(remaining)}, which take about {minutes:.0f} minutes")
    if failed:
        say(
            "a suite that has failed runs again when the code changes. If this machine was the cause, correct it and run:"
        )
        say(f"  make release-check SUITES='{' '.join(failed)}'")
    if remaining:
        say(f"`make release-check` continues here, or on another machine once {checkout.RELEASE_RECORD} is committed")
    return passed == len(suites)


def main() -> None:
    parser = argparse.ArgumentParser(
        usage="make release-check [MINUTES=NUMBER] [SUITES='NAME ...']", description=__doc__
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="SUITE", help="run only these suites, whatever their last result")
    add("--minutes", type=float, default=math.inf, help="start no suite that would end later. 0 only prints the table")
    flags = parser.parse_args()
    if not flags.minutes >= 0:
        parser.error(f"the minutes must be 0 or more, not {flags.minutes:g}")
    suites = read_suites()
    record = Record(checkout.ROOT / checkout.RELEASE_RECORD)
    wanted = named(suites, flags.names) or without_result(suites, record, checkout.content())
    if flags.minutes and not checkout.changed_since("HEAD"):
        run_alone(wanted, record, flags.minutes)

    has_passed = report(suites, record, checkout.content())
    if uncommitted := checkout.changed_since("HEAD"):
        say(f"a release is a commit, so no suite runs until {uncommitted[0]} is committed, restored or removed")
    if uncommitted or not has_passed:
        sys.exit("kvkeep: this code may NOT be released")
    say("this code may be released")


if __name__ == "__main__":
    stop_on_signals()
    main()
