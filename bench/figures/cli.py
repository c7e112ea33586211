"""Measures this commit, and replaces this processor's column in docs/benchmarks.md, from which the README quotes.

After an interruption or a failure, the same command measures only what is missing. Without root, the parts that need memory cgroups
or network namespaces can fail. Those that replay public traces are left out unless KVKEEP_TRACES names their folder.
"""

import argparse
import shutil
from collections.abc import Sequence
from pathlib import Path

from . import pages, results, tables
from .parts import Part
from .results import BenchError, Result
from .run import Run, say


def _flags(words: Sequence[str], parts: Sequence[Part]) -> argparse.Namespace:
    names = [part.name for part in parts]
    parser = argparse.ArgumentParser(prog="make bench", description=__doc__, epilog=f"parts: {', '.join(names)}")
    add = parser.add_argument
    add("--quick", action="store_true", help="run each part briefly, replace the last such run, and publish nothing")
    add("--only", nargs="+", metavar="PREFIX", default=[], help="measure these parts of the run, without publishing it")
    add("--pages", action="store_true", help="only rewrite the pages and the charts from bench/results")
    flags = parser.parse_args(words)
    for prefix in flags.only:
        if not any(name.startswith(prefix) for name in names):
            parser.error(f"no part begins with {prefix}. The parts are {', '.join(names)}")
    return flags


def _show(finished: Result) -> None:
    result = {"parts": finished}
    for rows, title in tables.TABLES.items():
        lines = [f"  {row.label}: {row.cell(result)}" for row in rows() if row.part in finished and row.applies(result)]
        if lines:
            print("\n".join([title, *lines]).replace("**", ""))


def _measure(flags: argparse.Namespace, root: Path, parts: Sequence[Part]) -> None:
    if flags.quick:
        origin = {}
        folder = root / "target/bench/quick"
        shutil.rmtree(folder, ignore_errors=True)
    else:
        origin = results.origin(root)
        folder = root / f"target/bench/{origin['commit']}-{results.name_of(origin)}"
    say(f"the output of each part is in {folder}")
    run = Run(root, folder, flags.quick)
    failed = run.measure([part for part in parts if part.name.startswith(tuple(flags.only) or "")])
    _show(run.finished)
    if run.finished and not flags.quick and not flags.only:
        pages.publish(root, results.name_of(origin), origin | {"parts": run.finished})
        if not failed:
            run.close()
    if failed:
        raise BenchError(f"these parts have failed, and the same command tries them again: {', '.join(failed)}")


def main(words: Sequence[str], root: Path, parts: Sequence[Part]) -> int:
    flags = _flags(words, parts)
    try:
        if flags.pages:
            pages.rewrite(root)
        else:
            _measure(flags, root, parts)
    except BenchError as error:
        say(str(error))
        return 1
    except KeyboardInterrupt:
        say("interrupted: the same command continues the run")
        return 130
    return 0
