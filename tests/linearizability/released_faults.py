"""The checker finds the two faults of release 0.5.0, each by itself. This file is a slow suite, since it compiles that package.

KVKEEP_TEST_OLD_PACKAGE names a folder that has the package already."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from testbed import ROOT

from linearizability import runner
from linearizability.world import Packages

RELEASE = "ee40e592"
MAX_HISTORIES = 20


@pytest.fixture(scope="module")
def old_package():
    if given := os.environ.get("KVKEEP_TEST_OLD_PACKAGE"):
        return Path(given)
    build = [ROOT / "tests/compatibility/old-build", RELEASE, "--package", "kvkeep-python", "--lib"]
    folder = Path(subprocess.run(build, stdout=subprocess.PIPE, text=True, check=True).stdout.strip())
    shutil.copy(folder / "target/quick/lib_native.so", folder / "python/kvkeep/_native.abi3.so")
    return folder / "python"


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("clients", ["readers", "writers"])
def test_the_checker_notices_clients_with_the_old_package(old_package, clients):
    drawn = range(1, MAX_HISTORIES + 1)
    verdicts = runner.verdicts(1, drawn, f"old-{clients}", Packages(**{clients: old_package}))
    wrong = [verdict for verdict in verdicts if verdict.objection and verdict.history.model == "session"]
    print(*wrong, sep="\n")
    assert wrong
