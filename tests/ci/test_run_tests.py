"""The verdict of `make test` is true."""

import dataclasses
import sys

import pytest
import run_tests
from run_tests import STEPS, read_outcome, run_all

RUST, PYTHON, DOCUMENTATION = STEPS


def pytest_step(folder, source):
    (folder / "test_sample.py").write_text(f"import pytest\n{source}")
    options = "-q -rfEs -p no:cacheprovider -c /dev/null"
    return dataclasses.replace(PYTHON, command=f"cd {folder} && {sys.executable} -m pytest {options} test_sample.py")


def test_passed_and_skipped_tests_are_counted_with_their_reasons(tmp_path, capsys):
    step = pytest_step(tmp_path, "def test_a(): pass\ndef test_b(): pass\ndef test_c(): pytest.skip('needs a tool')")
    assert run_all([step], tmp_path)
    output = capsys.readouterr().out
    assert "1  needs a tool" in output
    assert output.endswith("\nPASSED: 2 passed, 0 failed, 1 skipped\n")


def test_a_failure_is_shown_and_the_later_steps_still_run(tmp_path, capsys):
    failing = pytest_step(tmp_path, "def test_a(): pass\ndef test_b(): assert 6 * 7 == 41")
    later = dataclasses.replace(DOCUMENTATION, command="echo 'test result: ok. 3 passed; 0 failed; 0 ignored'")
    assert not run_all([failing, later], tmp_path)
    output = capsys.readouterr().out
    assert "(6 * 7) == 41" in output
    assert output.endswith("\nFAILED: 4 passed, 1 failed, 0 skipped\n")


@pytest.mark.parametrize("ending", ["exit 0", "echo '5 passed in 1.0s'; exit 1", "echo '5 passed, 1 error in 1.0s'"])
def test_a_step_passes_only_with_tests_and_without_errors(tmp_path, capsys, ending):
    assert not run_all([dataclasses.replace(PYTHON, command=f"echo the cause; {ending}")], tmp_path)
    assert "the cause\n" in capsys.readouterr().out


def test_rust_tests_that_skip_themselves_are_not_counted_as_passed():
    output = """\
        PASS [   0.010s] ( 1/12) kvkeep-core 7 passed
     Summary [  61.000s] 12 tests run: 9 passed (1 slow), 2 failed, 1 timed out, 30 skipped
SKIPPED tls::a_certificate: no openssl
"""
    outcome = read_outcome(RUST, 100, output)
    assert (outcome.passed, outcome.failed, outcome.skipped) == (8, 3, {"no openssl": 1})


def test_a_running_step_shows_its_progress(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(run_tests, "PROGRESS_SECONDS", 0.05)
    monkeypatch.setattr(run_tests, "say", lambda text: "7/12" in text and (tmp_path / "shown").touch())
    wait = f"timeout 60 sh -c 'until test -e {tmp_path}/shown; do sleep 0.05; done'"
    command = f"echo 'PASS [ 0.1s] ( 7/12) name'; {wait} && echo 'Summary [ 1s] 12 tests run: 12 passed'"
    assert run_all([dataclasses.replace(RUST, command=command)], tmp_path)
