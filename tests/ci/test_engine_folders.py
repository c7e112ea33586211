"""The folders of the engine tests share one import path, and some have the names of real packages."""

from collections import Counter

from testbed import ROOT

ENGINES = ROOT / "tests/engines"


def test_no_folder_is_a_package_that_could_hide_an_engine():
    assert list(ENGINES.glob("*/__init__.py")) == []


def test_no_module_hides_another():
    files = [*ENGINES.glob("*.py"), *ENGINES.glob("*/*.py"), *ROOT.glob("bench/engines/*.py")]
    assert files
    assert [name for name, count in Counter(file.name for file in files).items() if count > 1] == []
