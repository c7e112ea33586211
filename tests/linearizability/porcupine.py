"""Builds and runs the program in checker/."""

import functools
import subprocess
from pathlib import Path

from testbed import ROOT

NOT_LINEARIZABLE = 1


@functools.cache
def _program() -> Path:
    build = ["cargo", "build", "--quiet", "--locked", "--profile", "checker", "--target-dir", ROOT / "target"]
    subprocess.run(build, cwd=Path(__file__).with_name("checker"), check=True)
    return ROOT / "target/checker/kvkeep-checker"


def objection(model: str, file: Path) -> str:
    """Returns why the history in `file` is not linearizable, or an empty text if it is."""
    done = subprocess.run([_program(), model, file], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != NOT_LINEARIZABLE:
        done.check_returncode()
    return done.stdout
