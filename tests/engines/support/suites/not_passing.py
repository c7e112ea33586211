"""Lists of tests in other projects that KVKeep does not pass."""

from __future__ import annotations

import pytest


def expect(items: list[pytest.Item], reasons: dict[str, str]) -> None:
    """`reasons`: the names of tests, without parameters, and why they do not pass. If such a test passes or does not exist, this is an
    error, so that the list stays correct."""
    if unknown := set(reasons) - {item.originalname for item in items}:
        raise pytest.UsageError(f"the suite has no test {', '.join(sorted(unknown))}")
    for item in items:
        if reason := reasons.get(item.originalname):
            item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
