"""Says whether the present code may be released, and runs the suites of ops/dev/ci/suites.toml that have yet to pass on it.

The results go into ops/dev/ci/record.json. Commit that file to continue on another machine.
"""

import argparse
import math
import os
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace

import checkout
from run_suites import named
from suite import Suite, When, read_suites
from suite_results import Record
from suite_runner import OVERTIME_MINUTES, Outcome, Runner, execute, say, stop_on_signals

PREPARE = "ops/deps/test-tools && make debug"
BUILD_MINUTES = 120
FOREIGN_VARIABLES = re.compile(
    r"(KVKEEP|PYTEST|NEXTEST|PROPTEST)_.*|MAKEFLAGS|MFLAGS|CARGO_TARGET_DIR|PROFILE|PACKAGE|PROGRAMS|TARGETS|ARGS|SUITES|MINUTES"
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


def can_count(suite: Suite) -> bool:
    """A suite that clones the repository would pass on the last commit, and be recorded for other content."""
    uncommitted = [name for name in checkout.changed_since("HEAD") if suite.depends_on(name)] if suite.clones else []
    if uncommitted:
        say(f"{suite.name} tests the last commit, so it is left out until {uncommitted[0]} is committed")
    return not uncommitted


def run(suites: Sequence[Suite], record: Record, minutes: float) -> None:
    logs = checkout.ROOT / "target/test-logs/release"
    runner = Runner(minutes, record, logs)
    if not any(suite.minutes <= minutes for suite in suites):
        return
    logs.mkdir(parents=True, exist_ok=True)
    set_environment()
    outcome = execute(PREPARE, min(BUILD_MINUTES, minutes + OVERTIME_MINUTES))
    if outcome is not Outcome.PASSED:
        say(
            f"no suite can run, because `{PREPARE}` has {'failed' if outcome is Outcome.FAILED else 'not ended in time'}"
        )
        return
    # The limit holds for every suite, even for one that CI runs however late it is.
    runner.run_all(replace(suite, when=When.RELEASE) for suite in suites if can_count(suite))


def report(suites: Sequence[Suite], record: Record, content: Mapping[str, str]) -> bool:
    """Prints the table, and returns whether every suite has passed."""
    failed = []
    remaining = []
    print(f"\n{'suite':24}{'state':9}{'minutes':>7}  last result (UTC)")
    for suite in suites:
        result = record.on_content(suite.name, suite.digest(content))
        if result is None:
            remaining.append(suite)
            outdated = record.results.get(suite.name)
            detail = f"{outdated.ended}, on other content" if outdated else "none"
            print(f"{suite.name:24}{'remains':9}{suite.minutes:7.0f}  {detail}")
        elif result.passed:
            doubt = f", after it had failed on this content ({result.failures}x)" if result.failures else ""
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
            "a suite that has failed runs again when the code changes. If this machine was the cause, correct that and run:"
        )
        say(f"  make release-check SUITES='{' '.join(failed)}'")
    if remaining:
        say(f"`make release-check` continues here, or on another machine once {checkout.RELEASE_RECORD} is committed")
    may_be_released = passed == len(suites)
    say("this code may be released" if may_be_released else "this code may NOT be released")
    return may_be_released


def main() -> None:
    parser = argparse.ArgumentParser(prog="make release-check", description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", metavar="SUITE", help="run only these suites, whatever their last result")
    add("--minutes", type=float, default=math.inf, help="start no suite that would end later. 0 only prints the table")
    flags = parser.parse_args()
    if not flags.minutes >= 0:
        parser.error(f"the minutes must be 0 or more, not {flags.minutes:g}")
    suites = read_suites()
    record = Record(checkout.ROOT / checkout.RELEASE_RECORD)
    try:
        run(named(suites, flags.names) or without_result(suites, record, checkout.content()), record, flags.minutes)
    except KeyboardInterrupt:
        say("the check was interrupted. The results of the suites that had ended are on record")
    if not report(suites, record, checkout.content()):
        sys.exit(1)


if __name__ == "__main__":
    stop_on_signals()
    main()
