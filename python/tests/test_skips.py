"""A skipped test is visible everywhere, and fails in CI unless tests/skips.txt names it."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import skip_list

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


@pytest.fixture
def run(tmp_path):
    """Runs Python in a repository that has this list."""
    shutil.copytree(ROOT / "tests/skips", tmp_path / "tests/skips")
    (tmp_path / "pytest.ini").write_text("[pytest]\npythonpath = tests/skips\naddopts = -p skip_list -rs")
    (tmp_path / "test_some.py").write_text(SUITE)
    (tmp_path / "test_whole.py").write_text("import pytest\npytest.importorskip('no_such_module')")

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


def test_an_entry_needs_a_reason(run):
    status, output = run("-m pytest -q", "true", "test_whole.py")
    assert status != 0 and "NAME: REASON" in output, output


@pytest.mark.parametrize("name", sorted(skip_list.listed()))
def test_each_entry_names_a_test(name):
    path, *_ = parts = name.partition("[")[0].split("::")
    if path.endswith(".py"):
        assert (f"def {parts[-1]}(" if parts[1:] else "def test_") in (ROOT / path).read_text()
    else:
        search = ["grep", "-rqF", "--include=*.rs", "--exclude-dir=target", f"fn {parts[-1]}(", ROOT]
        assert subprocess.run(search, check=False).returncode == 0
