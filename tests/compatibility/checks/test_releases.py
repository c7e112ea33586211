"""Today's build offers everything that each release has offered."""

import sys

import griffe
import pytest
from build import RELEASES, ROOT, Build, run
from compatibility.release_list import since
from record import CHECKS

TODAY = Build(ROOT)
STUBS = ROOT / "python/kvkeep/_native.pyi"


@pytest.mark.parametrize("check", CHECKS)
@pytest.mark.parametrize("version", since("0.2.0"))
def test_programs_of_a_release_keep_working(version, check):
    if found := CHECKS[check].breaks(TODAY, RELEASES / version):
        listed = "".join(f"  {text}\n" for text in found)
        advice = f"{CHECKS[check].ADVICE} Do not edit the baseline: see tests/compatibility/README.md."
        pytest.fail(f"This breaks programs written against KVKeep {version}:\n{listed}{advice}", pytrace=False)


def test_the_stubs_export_what_the_native_module_exports():
    """Type checkers refuse a name that `__all__` lacks. python/tests/test_wrong.py compares the members and arguments."""
    stubs = griffe.visit("_native", STUBS, STUBS.read_text())
    names = run(sys.executable, "-Bc", "import kvkeep; print(*kvkeep._native.__all__)", PYTHONPATH=TODAY.package).stdout
    internal = {"_after_fork", "_close_all", "_duration", "_pinning_needs", "_printable"}
    assert set(stubs.exports) == set(names.split()) - internal
    assert {"Gpu", "GpuOrder"} <= set(stubs.exports)
