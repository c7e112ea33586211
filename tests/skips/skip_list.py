"""Lets a skipped test fail in CI, unless tests/skips.txt names it with a reason.

pytest loads this file as a plugin (pytest.ini). tests/server/src/skip.rs does the same for Rust.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Generator
from pathlib import Path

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
        report.outcome = "failed"
        report.longrepr = f"{name}: {why}\n{ADVICE}"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_if_unlisted(report)
    return report


pytest_make_collect_report = pytest_runtest_makereport
