"""Runs slow suites of ops/dev/ci/suites.toml: by default those that the change touches, and then those whose last pass is oldest."""

import argparse
import math
import os
import sys
from pathlib import Path

import checkout
from choice import for_ci, last_results, touched
from suite import Suite, read_suites
from suite_results import Record
from suite_runner import TEST_MINUTES, Runner, say, stop_on_signals


def record_of_ci() -> Record:
    """It is outside of the checkout, because each run of CI has a new one."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return Record(cache / "kvkeep/suites.jsonl")


def named(suites: list[Suite], names: list[str]) -> list[Suite]:
    known = {suite.name: suite for suite in suites}
    if unknown := [name for name in names if name not in known]:
        sys.exit(f"kvkeep: there is no suite {', '.join(unknown)}. Choose from: {' '.join(known)}")
    return [known[name] for name in dict.fromkeys(names)]


def choose(flags: argparse.Namespace) -> list[tuple[Suite, str]]:
    suites = read_suites()
    if flags.names or flags.all:
        return [(suite, "") for suite in named(suites, flags.names) or suites]
    base, changed = checkout.last_change(flags.base)
    print(f"kvkeep: {sum('.md#' not in name for name in changed)} files have changed since {base}", file=sys.stderr)
    if flags.touched:
        return [(suite, "touched") for suite in touched(suites, changed)]
    results = last_results(Record(checkout.ROOT / checkout.RELEASE_RECORD).results + record_of_ci().results)
    return for_ci(suites, changed, results, checkout.content())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", metavar="SUITE", help="run these suites instead")
    add("--all", action="store_true", help="run every suite, with those that only a release needs")
    add("--touched", action="store_true", help="run only those that the change touches")
    add("--list", action="store_true", help="print the suites instead of running them")
    add("--base", default=os.environ.get("CI_BASE"), help="the commit before the change [env: CI_BASE]")
    add("--within", type=float, default=math.inf, metavar="MINUTES", help="start no suite that would end later")
    add("--after", type=float, default=0, metavar="MINUTES", help="the time that `make test` took")
    flags = parser.parse_args()
    if bool(flags.names) + flags.all + flags.touched > 1:
        parser.error("give only one of these: names of suites, --all, --touched")
    chosen = choose(flags)
    if not chosen:
        say("the change touches no slow suite")
        return
    if flags.list:
        for suite, reason in chosen:
            print(f"{suite.name:24} {suite.minutes:3g} min  {reason}".rstrip())
        return

    # Only in CI does an unlisted skip fail, so a pass counts only there.
    runner = Runner(flags.within, record_of_ci() if os.environ.get("CI") else None)
    if flags.after:
        runner.learn(TEST_MINUTES, flags.after)
    left_out = runner.run_all(suite for suite, _ in chosen)
    print()
    for line in runner.lines:
        say(line)
    for suite, reason in chosen:
        if suite in left_out:
            say(f"{suite.name}: NOT RUN for lack of time" + (f" ({reason})" if reason else ""))
    if runner.has_failed:
        sys.exit(1)


if __name__ == "__main__":
    stop_on_signals()
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("kvkeep: the suites were interrupted")
