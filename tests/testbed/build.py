"""Finds the programs under test, and the tools that tests need."""

import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def program(name: str) -> Path:
    """Returns a program of the build that `ops/dev/run` has chosen. Without that runner, it is next to kvkeepd or on the PATH."""
    server = os.environ.get("KVKEEP_KVKEEPD")
    if server and name == "kvkeepd":
        return Path(server)
    folders = os.environ.get("KVKEEP_PROGRAMS") or (os.path.dirname(server) if server else os.environ["PATH"])
    if not (found := shutil.which(name, path=folders)):
        raise FileNotFoundError(f"{name} is not in {folders}: build it, or name its folder with KVKEEP_PROGRAMS")
    return Path(found)


def install(**packages: str) -> None:
    """Installs the system package of each program that is missing, given as `program="package"`."""
    missing = [package for name, package in packages.items() if not shutil.which(name)]
    if missing and subprocess.run([ROOT / "ops/deps/install", *missing], check=False).returncode:
        raise RuntimeError(f"install the packages {' '.join(missing)}")
