"""A skipped test is visible everywhere, and fails in CI unless tests/skips.txt names it."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SUITE = """
import pytest

@pytest.mark.skip("a mark")
def test_marked(): pass

@pytest.mark.parametrize("n", [1, 2])
def test_called(n): pytest.skip("a call")

@pytest.mark.xfail
def test_known(): assert False
"""
CARGO = "test a::b ... ignored, slow\n\nSKIPPED c: no openssl\ntest c ... ok\ntest d ... ok\n"


@pytest.fixture
def run(tmp_path):
    """Runs Python in a repository that has this list."""
    shutil.copytree(ROOT / "tests/skips", tmp_path / "tests/skips")
    shutil.copy(ROOT / "pytest.ini", tmp_path)
    (tmp_path / "test_some.py").write_text(SUITE)
    (tmp_path / "test_whole.py").write_text("import pytest\npytest.importorskip('no_such_module')")
    (tmp_path / "log").write_text(CARGO)

    def run(command, ci, *entries):
        (tmp_path / "tests/skips.txt").write_text("\n".join(entries))
        environment = os.environ | {"CI": ci}
        done = subprocess.run(
            [sys.executable, *command.split()],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        return done.returncode, done.stdout + done.stderr

    return run


def test_pytest_fails_in_ci_for_each_skip_that_is_not_listed(run):
    command = "-m pytest -q --continue-on-collection-errors"
    status, output = run(command, "")
    assert status == 0 and "4 skipped, 1 xfailed" in output and "a mark" in output, output
    status, output = run(command, "true", "test_some.py::test_called[1]: why")
    assert status == 1 and "1 failed, 1 skipped, 1 xfailed, 2 errors" in output, output
    entries = [f"{name}: why" for name in ("test_whole.py", "test_some.py::test_marked", "test_some.py::test_called")]
    assert run(command, "true", *entries)[0] == 0


@pytest.mark.parametrize(
    ("ci", "entries", "status", "says"),
    [
        ("", [], 0, "skipped c: no openssl"),
        ("true", ["c: why"], 1, "a::b did not run"),
        ("true", ["a::b: why"], 1, "c did not run"),
        ("true", ["a::b: why", "c: why", "test_some.py::test_marked: why"], 0, "skipped c"),
        ("", ["e: why"], 1, "names e, but there is no such test"),
        ("", ["test_some.py::test_gone: why"], 1, "there is no such test"),
        ("", ["c"], 1, "NAME: REASON"),
    ],
)
def test_the_output_of_cargo_is_checked_against_the_list(run, ci, entries, status, says):
    result = run("tests/skips/skip_list.py log", ci, *entries)
    assert result[0] == status and says in result[1], result
