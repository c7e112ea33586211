"""The commands that pip installs start the real programs, and never themselves."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import kvkeep
import pytest

LAUNCHER = f"#!{sys.executable}\nfrom kvkeep._programs import kvkeepd\nkvkeepd()\n"
SERVER = os.environ["KVKEEP_KVKEEPD"]


def script(path, text):
    path.parent.mkdir()
    path.write_text(text)
    path.chmod(0o755)
    return path


@pytest.fixture
def launch(tmp_path):
    """Runs the command `kvkeepd` of a package that has lost its programs."""
    shutil.copytree(Path(kvkeep.__file__).parent, tmp_path / "site/kvkeep", ignore=shutil.ignore_patterns("bin"))
    launcher = script(tmp_path / "venv/kvkeepd", LAUNCHER)

    def run(*path, **variables):
        environment = {"PYTHONPATH": str(tmp_path / "site"), "PATH": ":".join(map(str, [launcher.parent, *path]))}
        command = [launcher, "--version"]
        return subprocess.run(
            command, env=environment | variables, capture_output=True, text=True, timeout=120, check=False
        )

    return run


def test_a_missing_program_is_an_error_whatever_leads_back_to_the_command(launch, tmp_path):
    other = script(tmp_path / "other/kvkeepd", LAUNCHER)
    shim = script(tmp_path / "shims/kvkeepd", f'#!/bin/sh\nexec {tmp_path}/venv/kvkeepd "$@"\n')
    for ended in (launch(), launch(other.parent), launch(shim.parent), launch(KVKEEP_KVKEEPD=str(other))):
        assert ended.returncode == 1
        assert ended.stderr.startswith("kvkeepd was not found: "), ended.stderr


def test_a_program_further_down_the_path_is_found(launch, tmp_path):
    for ended in (launch(Path(SERVER).parent), launch(Path(SERVER).parent, KVKEEP_KVKEEPD=f"{tmp_path}/venv/kvkeepd")):
        assert (ended.returncode, ended.stdout) == (0, f"kvkeepd {kvkeep.__version__}\n"), ended.stderr
