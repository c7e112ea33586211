"""Lets a skipped test fail in CI, unless tests/skips.txt names it with a reason.

pytest loads this file as a plugin (pytest.ini). As a program, it checks the output of `cargo test`, and that each entry of the list
names a test:

    python3 tests/skips/skip_list.py target/test.log
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Generator
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pytest

LIST = Path(__file__).resolve().parents[1] / "skips.txt"
ADVICE = "In CI a skipped test fails: provide what it needs, or add `NAME: REASON` to tests/skips.txt"


def listed() -> set[str]:
    names = set()
    for line in LIST.read_text().splitlines():
        if line.strip() and not line.startswith("#"):
            name, _, reason = line.partition(": ")
            if not reason.strip():
                sys.exit(f"tests/skips.txt: a line must be `NAME: REASON`, and one is `{line}`")
            names.add(name)
    return names


def _fail_if_unlisted(report: pytest.TestReport | pytest.CollectReport) -> None:
    if not (os.environ.get("CI") and report.skipped) or hasattr(report, "wasxfail"):
        return
    name = report.nodeid
    if listed().isdisjoint({name, name.partition("[")[0], name.partition("::")[0]}):
        why = report.longrepr[-1] if isinstance(report.longrepr, tuple) else report.longrepr
        report.outcome, report.longrepr = "failed", f"{name}: {why}\n{ADVICE}"


def _judge() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_if_unlisted(report)
    return report


def pytest_configure(config: pytest.Config) -> None:
    # Imported here, because the check of the Rust tests runs without pytest.
    import pytest

    class Hooks:
        pytest_runtest_makereport = pytest_make_collect_report = staticmethod(
            pytest.hookimpl(wrapper=True, tryfirst=True)(_judge)
        )

    config.pluginmanager.register(Hooks())


def _is_python_test(name: str) -> bool:
    path, _, function = name.partition("[")[0].partition("::")
    file = LIST.parents[1] / path
    return file.is_file() and (not function or f"def {function.rpartition('::')[2]}(" in file.read_text())


def check_cargo(output: str) -> list[str]:
    """Prints the Rust tests that were skipped or ignored, and returns the errors."""
    names = listed()
    skipped = dict(re.findall(r"^SKIPPED (\S+): (.*)", output, re.MULTILINE))
    ignored = dict(re.findall(r"^test (.+) \.\.\. (ignored.*)", output, re.MULTILINE))
    # An ignored test that is listed has a target of its own.
    for name, why in (skipped | {name: why for name, why in ignored.items() if name not in names}).items():
        print(f"kvkeep: skipped {name}: {why}")
    rust_tests = set(re.findall(r"^test (.+?) \.\.\. ", output, re.MULTILINE))
    unknown = sorted(name for name in names - rust_tests if not _is_python_test(name))
    errors = [
        f"tests/skips.txt names {name}, but there is no such test: correct or remove its line" for name in unknown
    ]
    if os.environ.get("CI") and (unlisted := sorted({*skipped, *ignored} - names)):
        errors.append(f"{', '.join(unlisted)} did not run. {ADVICE}")
    return errors


if __name__ == "__main__":
    found = check_cargo(Path(sys.argv[1]).read_text(errors="replace"))
    sys.exit("\n".join(f"kvkeep: {error}" for error in found) or None)
