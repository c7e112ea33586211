"""The pytest plugin that leaves out the slow suites unless a path or `-m` names them, and gives them longer time limits."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from .build import ROOT

SLOW_SECONDS = {"clients": 1200, "cpp": 1200, "engines": 3600, "llama": 1200, "network": 1200, "plan": 1200}
"""The time limit of a test with each marker, which includes installations. A folder of that name gives its tests the marker."""
MAX_WORKERS = 8
OWN_VARIABLES = re.compile(r"KVKEEP_(PROGRAMS|NATIVE|PACKAGE|SEED|ROUNDS|TEST_\w+)")


def _suite_of(path: Path) -> str | None:
    return next((name for name in SLOW_SECONDS if path.is_relative_to(ROOT / "tests" / name)), None)


def _is_wanted(suite: str, config: pytest.Config) -> bool:
    return config.args_source == config.ArgsSource.ARGS or suite in re.findall(r"\w+", config.option.markexpr)


def _has_engines() -> bool:
    return bool(os.environ.get("KVKEEP_TEST_ENGINES"))


@pytest.fixture(autouse=True)
def _hide_own_variables(request: pytest.FixtureRequest) -> Iterator[None]:
    """The package's tests, including those of releases, pass their environment to programs that warn of unknown variables."""
    with pytest.MonkeyPatch.context() as patch:
        if request.path.parent.match("python/tests"):
            for name in filter(OWN_VARIABLES.fullmatch, list(os.environ)):
                patch.delenv(name)
        yield


def pytest_sessionstart(session: pytest.Session) -> None:
    config = session.config
    if _has_engines():
        is_mixed = any(_suite_of(Path(path).resolve()) != "engines" for path in config.args)
    else:
        is_mixed = re.search(r"(?<!not )\bengines\b", config.option.markexpr)
    if is_mixed:
        raise pytest.UsageError(
            "the engine tests have their own environment: run `ops/dev/run tests/engines` separately"
        )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    suite = _suite_of(collection_path)
    is_collected = _has_engines() if suite == "engines" else not suite or _is_wanted(suite, config)
    return None if is_collected else True


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selected = []
    deselected = []
    for item in items:
        if suite := _suite_of(item.path):
            item.add_marker(suite)
        slow = next(filter(item.get_closest_marker, SLOW_SECONDS), None)
        if slow and config.option.timeout is None and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SLOW_SECONDS[slow]))
        (deselected if slow and not _is_wanted(slow, config) else selected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


@pytest.hookimpl(tryfirst=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """The tests often wait, so there is one more worker than processors. Workers take whole files, and hide the output of `-s`."""
    paths = {argument.partition("::")[0] for argument in config.args}
    if config.option.capture == "no" or (len(paths) == 1 and Path(*paths).is_file()):
        return 0
    return min(len(os.sched_getaffinity(0)) + 1, MAX_WORKERS)
