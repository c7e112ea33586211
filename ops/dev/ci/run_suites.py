"""Runs slow suites of ops/dev/ci/suites.toml: by default, those that are due at the last commit and those that its change touches."""

import argparse
import contextlib
import math
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from backlog import Backlog
from rotation import LANDING_SECONDS, SHARES, TEST_MINUTES, Suite, due, read_suites, touched, turn_of

ROOT = Path(__file__).resolve().parents[3]
PATIENCE, INSTALL_MINUTES = 3, 15
"""A suite fails after this multiple of its expected time, and these further minutes for what it installs."""
OVERTIME_MINUTES = 8
"""A suite of the rotation is stopped this long after the time of the whole run, and stays due."""
TOO_LONG = "FAILED at its time limit"


def say(text: str) -> None:
    print(f"kvkeep: {text}", flush=True)


def git(*words: str) -> list[str]:
    done = subprocess.run(["git", *words], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(f"kvkeep: `git {' '.join(words)}` failed. Without a history, name the suites or pass --all")
    return done.stdout.splitlines()


def for_last_commit(suites: list[Suite], base: str | None) -> tuple[list[Suite], list[Suite]]:
    """Returns the share of the last commit, and the suites that its change touches."""
    if git("rev-parse", "--is-shallow-repository") == ["true"]:
        sys.exit("kvkeep: the rotation needs the whole history: run git fetch --unshallow")
    log = git("log", "--first-parent", "--format=%ct %(trailers:key=CI-Share,valueonly,separator=%x20)")
    commits = [line.split() for line in log]
    times = [int(words[0]) for words in commits]
    named = {int(words[0]): int(words[1]) for words in commits if words[1:] and words[1].isdecimal()}
    before = (
        [base] if base else git("rev-list", "--first-parent", "-1", f"--min-age={times[0] - LANDING_SECONDS}", "HEAD")
    )
    changed = git("diff", "--name-only", "--no-renames", *before, "--") if before else git("ls-files")
    turn = turn_of(times, named)
    say(f"it is the turn of share {turn % SHARES}, and {len(changed)} files have changed")
    return due(suites, turn), touched(suites, changed)


def in_order(*groups: list[Suite]) -> list[Suite]:
    """Returns each suite once, at its first place."""
    return list({suite.name: suite for group in groups for suite in group}.values())


def outcome_of(suite: Suite, limit_minutes: float) -> str:
    say(f"{suite.name}: {suite.run}")
    with subprocess.Popen(["bash", "-euo", "pipefail", "-c", suite.run], cwd=ROOT, start_new_session=True) as process:
        try:
            return "FAILED" if process.wait(60 * limit_minutes) else "passed"
        except subprocess.TimeoutExpired:
            return TOO_LONG
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)


def run(suites: list[Suite], within_minutes: float, test_minutes: float = 0, backlog: Backlog | None = None) -> bool:
    """Runs the suites that are expected to end in time, and returns whether they all passed. `test_minutes`, the time of
    `make test`, shows how slow the machine is before any suite has."""
    results = []
    expected = 0.0
    spent = 0.0
    passed = True
    for suite in suites:
        usual = expected + (TEST_MINUTES if test_minutes else 0)
        minutes = suite.minutes * (max(1.0, (spent + test_minutes) / usual) if usual else 1.0)
        if suite.share is not None and spent + minutes > within_minutes:
            results.append(
                f"{suite.name}: NOT RUN, because only {max(0, within_minutes - spent):.0f} minutes were left"
            )
            continue
        began = time.monotonic()
        own_limit = PATIENCE * minutes + INSTALL_MINUTES
        run_limit = math.inf if suite.share is None else within_minutes + OVERTIME_MINUTES - spent
        outcome = outcome_of(suite, min(own_limit, run_limit))
        if outcome == TOO_LONG and run_limit < own_limit:
            outcome = "NOT FINISHED"
        took = (time.monotonic() - began) / 60
        expected = expected + suite.minutes
        spent = spent + took
        passed = passed and "FAILED" not in outcome
        results.append(f"{suite.name}: {outcome} in {took:.1f} minutes ({suite.minutes} expected)")
        if backlog and outcome == "passed":
            backlog.remove(suite)
    for result in results:
        say(result)
    if backlog and backlog.suites:
        say(f"not done, and first in the next run: {' '.join(suite.name for suite in backlog.suites)}")
    return passed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SUITE", help="run these suites instead")
    parser.add_argument("--all", action="store_true", help="run every suite")
    parser.add_argument("--touched", action="store_true", help="run only those that the change touches")
    parser.add_argument("--list", action="store_true", help="print the suites instead of running them")
    parser.add_argument("--base", default=os.environ.get("CI_BASE"), help="the commit before the change [env: CI_BASE]")
    parser.add_argument(
        "--within", type=float, default=math.inf, metavar="MINUTES", help="start no suite that would end later"
    )
    parser.add_argument("--after", type=float, default=0, metavar="MINUTES", help="the time that `make test` took")
    flags = parser.parse_args()
    suites = read_suites()
    if unknown := set(flags.names) - {suite.name for suite in suites}:
        parser.error(f"there is no suite {', '.join(sorted(unknown))}: `--all --list` shows their names")
    backlog = Backlog(suites)
    if flags.names:
        suites = [suite for suite in suites if suite.name in flags.names]
    elif flags.touched:
        _, suites = for_last_commit(suites, flags.base)
    elif not flags.all:
        share, changed = for_last_commit(suites, flags.base)
        suites = in_order([suite for suite in suites if suite.share is None], backlog.suites, share, changed)
        if not flags.list:
            backlog.add(share)
    if flags.list:
        for suite in suites:
            turn = "always" if suite.share is None else f"share {suite.share}"
            print(f"{suite.name:24} {turn:7} {suite.minutes:4} minutes")
    elif not run(suites, flags.within, flags.after, backlog):
        sys.exit(1)


if __name__ == "__main__":
    main()
