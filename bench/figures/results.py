"""The files in bench/results: one of `make bench` for each processor, and one each of `make bench-pace` and `make bench-host`."""

import json
import os
import platform
import re
import subprocess
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
FOLDER = "bench/results"
SIMULATED = "simulated-h100"
HOST = "simulated-host"
IMAGES = "docs/images"
CHART = f"{IMAGES}/first-token.svg"

Result = dict[str, Any]
Samples = dict[str, dict[str, list[float]]]
"""For each case and figure, the value of every round."""


class BenchError(Exception):
    """Its message is all that the user needs."""


def processor() -> str:
    """Virtual machines give many generations the same name, so this includes the model's number."""
    fields = dict(re.findall(r"^(.+?)\s*: (.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE))
    name = " ".join(re.sub(r"\((R|TM)\)|\b(Processor|CPU)\b", "", fields["model name"]).split())
    return f"{name} (model {fields['cpu family']}/{fields['model']}), {len(os.sched_getaffinity(0))} cores"


def origin(root: Path) -> Result:
    """Describes this commit and machine. It fails if the code differs from the commit."""

    def git(*words: str) -> str:
        done = subprocess.run(["git", "-C", root, *words], capture_output=True, text=True, check=False)
        if done.returncode:
            raise BenchError(f"published figures need a commit: {done.stderr.strip()}")
        return done.stdout.rstrip()

    if changed := git("status", "--porcelain", "--untracked-files=no", "--", ":!*.md", f":!{FOLDER}", f":!{IMAGES}"):
        raise BenchError(f"published figures belong to a commit. Commit these changes, or use --quick:\n{changed}")
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / (1 << 30)
    return {
        "commit": git("rev-parse", "--short=8", "HEAD"),
        "processor": processor(),
        "machine": f"{memory_gib:.0f} GiB of memory, Linux {platform.release().partition('-')[0]}",
        "date": time.strftime("%Y-%m-%d"),
    }


def name_of(result: Result) -> str:
    return re.sub(r"\W+", "-", result["processor"].lower()).strip("-")


def path(root: Path, name: str) -> Path:
    return root / FOLDER / f"{name}.json"


def read(file: Path) -> Result:
    try:
        return dict(json.loads(file.read_text()))
    except (OSError, TypeError, ValueError) as error:
        raise BenchError(f"cannot read {file}: {error}") from None


def write(file: Path, result: Result) -> None:
    """Replaces the file atomically. Each list of numbers takes one line."""
    text = re.sub(r"\[\n[-+\d\s.,e]+\]", lambda found: json.dumps(json.loads(found[0])), json.dumps(result, indent=1))
    file.parent.mkdir(parents=True, exist_ok=True)
    draft = file.with_suffix(".draft")
    draft.write_text(text + "\n")
    draft.replace(file)


def measured(root: Path) -> list[Result]:
    return [read(file) for file in sorted((root / FOLDER).glob("*.json")) if file.stem not in (SIMULATED, HOST)]
