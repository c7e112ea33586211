"""Runs slow suites of tests/ci/suites.toml: by default, the share of the last commit and the suites that its change touches."""

import argparse
import math
import os
import subprocess
import sys
import time
from pathlib import Path

from rotation import LANDING_SECONDS, Suite, choose, read_suites, share_of

ROOT = Path(__file__).resolve().parents[2]


def say(text: str) -> None:
    print(f"kvkeep: {text}", flush=True)


def git(*words: str) -> list[str]:
    done = subprocess.run(["git", *words], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(f"kvkeep: `git {' '.join(words)}` failed. Without a history, name the suites or pass --all")
    return done.stdout.splitlines()


def for_last_commit(suites: list[Suite], base: str | None) -> list[Suite]:
    if git("rev-parse", "--is-shallow-repository") == ["true"]:
        sys.exit("kvkeep: the rotation needs the whole history: run git fetch --unshallow")
    times = [int(line) for line in git("log", "--first-parent", "--format=%ct")]
    before = (
        [base] if base else git("rev-list", "--first-parent", "-1", f"--min-age={times[0] - LANDING_SECONDS}", "HEAD")
    )
    changed = git("diff", "--name-only", "--no-renames", *before, "--") if before else git("ls-files")
    share = share_of(times)
    chosen, postponed = choose(suites, share, changed)
    say(f"share {share}, and the suites for {len(changed)} changed files")
    if postponed:
        say(f"touched, but beyond the budget: {' '.join(suite.name for suite in postponed)}")
    return chosen


def run(suites: list[Suite], within_minutes: float) -> bool:
    """Runs the suites that are expected to end in time, and returns whether they all passed."""
    results, expected, spent, passed = [], 0.0, 0.0, True
    for suite in suites:
        slowness = max(1.0, spent / expected) if expected else 1.0
        if spent + suite.minutes * slowness > within_minutes:
            results.append(f"{suite.name}: NOT RUN, because only {within_minutes - spent:.0f} minutes were left")
            continue
        say(f"{suite.name}: {suite.run}")
        began = time.monotonic()
        failed = subprocess.run(["bash", "-euo", "pipefail", "-c", suite.run], cwd=ROOT, check=False).returncode
        took = (time.monotonic() - began) / 60
        expected, spent, passed = expected + suite.minutes, spent + took, passed and not failed
        results.append(
            f"{suite.name}: {'FAILED' if failed else 'passed'} in {took:.1f} minutes ({suite.minutes} expected)"
        )
    for result in results:
        say(result)
    return passed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SUITE", help="run these suites instead")
    parser.add_argument("--all", action="store_true", help="run every suite")
    parser.add_argument("--list", action="store_true", help="print the suites instead of running them")
    parser.add_argument("--base", default=os.environ.get("CI_BASE"), help="the commit before the change [env: CI_BASE]")
    parser.add_argument(
        "--within", type=float, default=math.inf, metavar="MINUTES", help="start no suite that would end later"
    )
    flags = parser.parse_args()
    suites = read_suites()
    if unknown := set(flags.names) - {suite.name for suite in suites}:
        parser.error(f"there is no suite {', '.join(sorted(unknown))}: `--all --list` shows their names")
    if flags.names:
        suites = [suite for suite in suites if suite.name in flags.names]
    elif not flags.all:
        suites = for_last_commit(suites, flags.base)
    if flags.list:
        for suite in suites:
            print(f"{suite.name:24} share {suite.share} {suite.minutes:4} minutes")
    elif not run(suites, flags.within):
        sys.exit(1)


if __name__ == "__main__":
    main()
