"""The source and the compiled parts of one version of KVKeep."""

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
RELEASES = ROOT / "tests/compatibility/releases"
TOOLS = Path(sys.executable).parent
TIMEOUT_SECONDS = 300


@dataclass(frozen=True)
class Build:
    """A checkout in which `make debug` has run, and the folder from which Python imports its `kvkeep`."""

    source: Path
    package: Path = ROOT / "target/kvkeep-package"

    @property
    def programs(self) -> Path:
        return self.source / "target/debug"


def environment(**more: object) -> dict[str, str]:
    """Returns the environment for a program under test. The caller's own settings of KVKeep must not reach it."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("KVKEEP_", "PYTHONPATH"))}
    return inherited | {name: str(value) for name, value in more.items()}


def run(
    *command: object, codes: tuple[int, ...] = (0,), cwd: Path | None = None, **variables: object
) -> subprocess.CompletedProcess[str]:
    """Runs a program. An exit code that is not expected raises an error, so that a broken tool never passes a check."""
    words = [str(word) for word in command]
    done = subprocess.run(
        words,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        cwd=cwd,
        env=environment(**variables),
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    if done.returncode not in codes:
        raise RuntimeError(f"`{' '.join(words)[:500]}` exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done


def read_baseline(path: Path, comment: str = "#") -> list[str]:
    """Returns the lines of a baseline without its comments."""
    lines = [line for line in path.read_text().splitlines() if line.strip() and not line.startswith(comment)]
    if not lines:
        raise RuntimeError(f"the baseline {path} is empty: restore it from git")
    return lines


def write_baseline(path: Path, about: str, lines: list[str], comment: str = "#") -> None:
    """Writes a baseline below a comment that says what it contains."""
    if not lines:
        raise RuntimeError(f"found nothing for the baseline {path}")
    head = [*about.splitlines(), "Written by `make record-release`. Do not edit it."]
    path.write_text("\n".join([*(f"{comment} {line}".rstrip() for line in head), *lines, ""]))
