"""Executes the parts of `make bench`. Each result is saved at once, so that a later call continues the run."""

import functools
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from . import results
from .parts import PEERS_VENV, SCRIPT, Part
from .results import BenchError, Result, Samples

NO_TELEMETRY = {"DO_NOT_TRACK": "1", "VLLM_NO_USAGE_STATS": "1", "LMCACHE_TRACK_USAGE": "false"}
INSTALLS = {
    "kvkeep-bench device": "command -v fio || ops/deps/install fio",
    "kvkeep-bench peers": "command -v redis-server || ops/deps/install redis-server",
    # Mooncake's wheel lacks some of its libraries.
    PEERS_VENV: f"ops/deps/venv {PEERS_VENV} bench/peers/requirements.txt && "
    f"({PEERS_VENV}/bin/python -c 'import mooncake.store' || ops/deps/install libcurl4 libibverbs1 libnuma1)",
    f"{SCRIPT} bench/engines": f"{SCRIPT} tests/engines/support/download.py",
}
"""What a command with these words needs first."""


def say(text: str) -> None:
    print(f"kvkeep: {text}", file=sys.stderr, flush=True)


@functools.cache
def offline() -> list[str]:
    """Returns the prefix that leaves a command only a loopback interface, if this user may do that."""
    prefix = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]
    works = shutil.which("unshare") and not subprocess.call([*prefix, "true"], stderr=subprocess.DEVNULL)
    return prefix if works else []


class Run:
    def __init__(self, root: Path, folder: Path, is_quick: bool) -> None:
        """`folder` holds the finished parts, and the output of each command."""
        self._root = root
        self._folder = folder
        self._is_quick = is_quick
        self._progress = folder / "finished.json"
        self.finished: Result = results.read(self._progress) if self._progress.exists() else {}
        programs = os.environ.get("KVKEEP_PROGRAMS", root / "target/release")
        path = f"{programs}{os.pathsep}{os.environ['PATH']}"
        self._environment = os.environ | NO_TELEMETRY | {"PROFILE": "release", "PATH": path}
        self._installed: set[str] = set()

    def measure(self, parts: Sequence[Part]) -> list[str]:
        """Returns the names of the parts that have failed."""
        self._folder.mkdir(parents=True, exist_ok=True)
        failed = []
        for number, part in enumerate(parts, 1):
            title = f"{part.name} ({number} of {len(parts)})"
            if part.name in self.finished:
                say(f"{title} is already measured")
            elif "$KVKEEP_TRACES" in part.command and not os.environ.get("KVKEEP_TRACES"):
                say(
                    f"{title} is left out, because KVKEEP_TRACES is not set (docs/getting-started/planning.md#public-traces)"
                )
            else:
                say(f"{title} ...")
                try:
                    self.finished[part.name] = self._measure(part)
                    results.write(self._progress, self.finished)
                except BenchError as error:
                    say(str(error))
                    failed.append(part.name)
        return failed

    def close(self) -> None:
        """The next run of this commit starts anew."""
        self._progress.unlink(missing_ok=True)

    def _measure(self, part: Part) -> Result:
        log = self._folder / f"{part.name}.log"
        output = self._folder / f"{part.name}.json"
        for words, install in INSTALLS.items():
            if words in part.command and words not in self._installed:
                self._shell(install, log)
                self._installed.add(words)
        command = f"{part.command} {part.quick if self._is_quick else part.whole}".strip()
        output.unlink(missing_ok=True)
        began = time.monotonic()
        load = os.getloadavg()[0]
        self._shell(f"{command} --json {output.relative_to(self._root)}", log, offline() if part.is_offline else [])
        seconds = round(time.monotonic() - began)
        return {"command": command, "seconds": seconds, "load_before": round(load, 1), "samples": samples(part, output)}

    def _shell(self, command: str, log: Path, prefix: Sequence[str] = ()) -> None:
        with log.open("w") as file:
            words = [*prefix, "bash", "-c", command]
            code = subprocess.call(words, cwd=self._root, env=self._environment, stdout=file, stderr=file)
        if code:
            end = "\n".join(log.read_text(errors="replace").splitlines()[-15:])
            raise BenchError(f"`{command}` has ended with {code}. The end of {log}:\n{end}")


def samples(part: Part, output: Path) -> Samples:
    try:
        return {
            case: {
                figure: [float(f"{each[figure]:.5g}") for each in rounds]
                for figure, value in rounds[0].items()
                if isinstance(value, int | float)
            }
            for case, rounds in part.read(results.read(output))
        }
    except (LookupError, TypeError, ValueError) as error:
        raise BenchError(f"{output} does not have the expected form: {error!r}") from None
