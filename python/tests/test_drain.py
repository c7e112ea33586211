"""`--shutdown-timeout` is found wherever vLLM would find it, and governs the whole stop."""

import argparse
import signal
import subprocess
import sys

import pytest
from kvkeep._front import Command, Front
from kvkeep._serve import ServeError, launch_of


@pytest.fixture(autouse=True)
def config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "long.yaml").write_text("dtype: half\nshutdown_timeout: 90\n")
    (tmp_path / "other.yaml").write_text("dtype: half\n")
    (tmp_path / "broken.yaml").write_text("[")


SPELLINGS = [
    ("--shutdown-timeout 60", 60),
    ("--shutdown_timeout=0", 0),
    ("--shutdown 60", 60),
    ("--shutdown-timeout 5 --shutdown-timeout 60", 60),
    ("--config long.yaml", 90),
    ("--shutdown-timeout 60 --config long.yaml", 60),
    ("--config other.yaml", None),
    ("--config broken.yaml", None),
    ("--config missing.yaml", None),
    ("", None),
]


@pytest.mark.parametrize(("given", "seconds"), SPELLINGS)
def test_the_default_never_overrides_the_users_time(given, seconds):
    flags = argparse.Namespace(option=[], sessions=None)
    arguments = ["model", *given.split()]
    added = launch_of(flags, "unix:/none", arguments).arguments[len(arguments) :]
    assert ("--shutdown-timeout" in added) == (seconds is None)


@pytest.mark.parametrize(("given", "seconds"), SPELLINGS)
def test_the_time_moves_from_the_engine_to_the_gateway(given, seconds):
    engine = Command(["model", *given.split()], {})
    assert Front.take_from(engine, []).shutdown_timeout == (20 if seconds is None else seconds)
    assert engine.arguments == ["model", *given.split()[-2:] * ("--config" in given)]


@pytest.mark.parametrize("given", [[], [""], ["-1"], ["1.5"], ["5min"], ["9" * 10], ["--port", "1"]])
def test_a_time_that_is_no_number_of_seconds_is_refused(given):
    with pytest.raises(ServeError, match="whole number of seconds"):
        Front.take_from(Command(["model", "--shutdown-timeout", *given], {}), [])


def test_the_gateway_gets_no_time_of_its_own():
    with pytest.raises(ServeError, match="set their time with --shutdown-timeout"):
        Front.take_from(Command(["model"], {}), ["shutdown_timeout=5min"])


SUPERVISOR = """
import contextlib, os, signal, subprocess, sys
from kvkeep._children import Children

with contextlib.suppress(KeyboardInterrupt), Children(float(sys.argv[1])) as children:
    command = ["sh", "-c", f"trap '{sys.argv[2]}' TERM; echo; while :; do sleep 0.1; done"]
    program = children.start("program", command, os.environ, signal.SIGKILL, subprocess.PIPE)
    program.stdout.readline()
    children.wait_for_start("program", lambda: sys.argv[3] == "ready" or signal.raise_signal(signal.SIGTERM))
    signal.raise_signal(signal.SIGTERM)
print(program.returncode)
"""


@pytest.mark.parametrize(
    ("seconds", "on_sigterm", "state", "code"),
    [
        pytest.param(0.2, "", "ready", -signal.SIGKILL, id="it hangs"),
        pytest.param(600, "", "starting", -signal.SIGKILL, id="it hangs in its start"),
        pytest.param(600, "kill -TERM $PPID; sleep 0.5; exit 7", "ready", 7, id="a second SIGTERM"),
        pytest.param(600, "kill -INT $PPID", "ready", -signal.SIGKILL, id="Ctrl-C"),
    ],
)
def test_a_program_is_killed_only_when_its_time_is_over_or_by_ctrl_c(seconds, on_sigterm, state, code):
    command = [sys.executable, "-c", SUPERVISOR, str(seconds), on_sigterm, state]
    assert int(subprocess.check_output(command, timeout=120)) == code
