"""The command line, and the supervision of the steps."""

import argparse
import contextlib
import dataclasses
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from .. import _native, _programs, _watcher
from .._serve import ServeError
from . import job, report
from .report import Outcome
from .steps import STEPS, Step

USAGE = "kvkeep check [STEP ...] [flags] [-- flags of `kvkeep bench network`]"
ABOUT = "\n".join(
    [
        "Tests and measures this machine's GPUs, and writes one archive with the verdict, all figures and all logs.",
        "It starts its own servers, needs idle GPUs, and sends nothing anywhere but to the host of --host.",
        "The exit code is 0 if every trial has passed, 1 if one has failed, and 3 if one was skipped.",
        "",
        "steps (by default all but deployments, and network only with --host):",
        *(f"  {step.name:<12} {step.about}" for step in STEPS),
        "",
        "example: kvkeep check",
        "example: kvkeep check network --host 10.0.0.6 -- --rdma-devices mlx5_0,mlx5_1",
    ]
)
_MINUTES = 30
_MAX_MINUTES = 24 * 60
_STEPS_SHARE = 0.95
"""The rest of the time is for ending the last step, and for the archive."""
_POLL_SECONDS = 0.05
_EXIT_CODES = {"ok": 0, "failed": 1, "skipped": 3}
_SECRET_NAME = re.compile(r"SECRET|PASSW|CREDENTIAL|(TOKEN|KEY|PASS)S?(_|$)|(^|_)(PAT|AUTH)$", re.IGNORECASE)
_URL_WITH_LOGIN = re.compile(r"://[^/\s]*@")
_OWN_VARIABLES = (_programs.VARIABLE, "KVKEEP_CUDA_AVOID", "KVKEEP_TEST_CUDA")


def add_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("steps", nargs="*", metavar="STEP", help="run only these steps")
    parser.add_argument("--host", help="a second host with KVKeep at the same path, which ssh reaches without a prompt")
    parser.add_argument("--output", metavar="FILE", help="the archive (default: kvkeep-check-DATE-TIME.tar.gz)")
    parser.add_argument(
        "--data-dir", metavar="DIR", default="/var/tmp", help="a folder on the disk to measure (default: /var/tmp)"
    )
    parser.add_argument(
        "--minutes",
        type=float,
        default=_MINUTES,
        help=f"the time limit. Steps that do not fit are skipped (default: {_MINUTES})",
    )
    parser.add_argument(
        "--deployment", action="append", default=[], metavar="NAME", help="limits that step to these. Can be repeated"
    )


def _chosen_steps(flags: argparse.Namespace, for_network: Sequence[str]) -> list[Step]:
    known = [step.name for step in STEPS]
    if unknown := [name for name in flags.steps if name not in known]:
        raise ServeError(f"there is no step {unknown[0]}. The steps are {', '.join(known)}")
    names = set(flags.steps or set(known) - {"network", "deployments"})
    if flags.host is not None:
        names.add("network")
    elif "network" in names or for_network:
        raise ServeError("the step network and the flags after -- need a second host: name it with --host")
    if flags.deployment:
        names.add("deployments")
    return [step for step in STEPS if step.name in names]


def _environment() -> dict[str, str]:
    """A step gets no secrets, so that no log can show them, and no settings of the user's own servers."""
    return {
        name: value
        for name, value in os.environ.items()
        if name in _OWN_VARIABLES
        or not (name.startswith("KVKEEP_") or _SECRET_NAME.search(name) or _URL_WITH_LOGIN.search(value))
    }


class _Supervisor:
    """Runs steps until the time is over, or a signal arrives."""

    def __init__(self, folder: Path, data_dir: str, minutes: float) -> None:
        self._folder = folder
        self._data_dir = data_dir
        self._minutes = minutes
        self._deadline = time.monotonic() + 60 * minutes * _STEPS_SHARE
        self._is_interrupted = False
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            # nohup ignores SIGHUP.
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._interrupt)

    def _interrupt(self, *_: object) -> None:
        self._is_interrupted = True

    def _reason_to_stop(self) -> str | None:
        if self._is_interrupted:
            return "the check was interrupted"
        if time.monotonic() > self._deadline:
            return f"the check's {self._minutes:g} minutes are over: raise --minutes, or run this step alone"
        return None

    def run(self, step: Step, arguments: list[str]) -> Outcome:
        began = time.monotonic()
        records = self._folder / f"{step.name}.jsonl"
        records.touch()
        unfinished: tuple[job.Result, str]
        if reason := self._reason_to_stop():
            unfinished = "skipped", reason
        else:
            try:
                unfinished = self._run_process(step, records, arguments)
            except OSError as e:
                unfinished = "failed", str(e)
        return Outcome.read(step.name, records, time.monotonic() - began, unfinished)

    def _run_process(self, step: Step, records: Path, arguments: list[str]) -> tuple[job.Result, str]:
        """Returns what to report if the step has not recorded its own end."""
        logs = self._folder / "logs"
        with (
            tempfile.TemporaryDirectory(prefix="kvkeep-check-", dir=self._data_dir) as disk,
            tempfile.TemporaryDirectory(prefix="kvkeep-check-", dir="/dev/shm") as memory,
            (logs / f"{step.name}.log").open("wb") as log,
        ):
            given = job.Job(step.name, str(records), str(logs), os.path.abspath(disk), memory, arguments)
            # The step's servers would warn about an unknown variable that begins like their own.
            mark = f"_{_watcher.new_mark()}"
            ours = {job.VARIABLE: json.dumps(dataclasses.asdict(given)), "PYTHONUNBUFFERED": "1"}
            watcher = _watcher.start(mark)
            process = subprocess.Popen(
                [sys.executable, "-P", "-X", "faulthandler", "-m", f"{__package__}.steps"],
                env=_environment() | _watcher.variables(mark) | ours,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            try:
                return self._wait(process, step.seconds * max(1, self._minutes / _MINUTES))
            finally:
                _watcher.finish(mark, watcher.pid)
                process.kill()

    def _wait(self, process: subprocess.Popen[bytes], seconds: float) -> tuple[job.Result, str]:
        until = time.monotonic() + seconds
        while (code := process.poll()) is None:
            if reason := self._reason_to_stop():
                return "skipped", reason
            if time.monotonic() > until:
                return "failed", f"it has not ended within {seconds:.0f} s"
            time.sleep(_POLL_SECONDS)
        how = f"with the exit code {code}" if code >= 0 else f"by the signal {-code}"
        return "failed", f"its process has ended {how}"


def _say(*lines: str, end: str = "\n") -> None:
    # A closed terminal must not cost the archive.
    with contextlib.suppress(OSError):
        print("\n".join(map(_native._printable, lines)), end=end, flush=True)


def check(flags: argparse.Namespace, for_network: Sequence[str]) -> int:
    """Returns the exit code. Raises ServeError."""
    steps = _chosen_steps(flags, for_network)
    if not 0 < flags.minutes <= _MAX_MINUTES:
        raise ServeError(f"--minutes must be above 0 and at most {_MAX_MINUTES}, not {flags.minutes:g}")
    if not os.path.isdir(flags.data_dir) or not os.access(flags.data_dir, os.W_OK):
        raise ServeError(f"{flags.data_dir} is no folder that you can write to: name another with --data-dir")
    path = flags.output or time.strftime("kvkeep-check-%Y%m%d-%H%M%S.tar.gz")
    try:
        Path(path).touch(exist_ok=False)
    except OSError as e:
        raise ServeError(f"cannot create {path}: {e.strerror}. Name another file with --output") from None
    arguments = {"network": [flags.host, *for_network], "deployments": flags.deployment}
    with tempfile.TemporaryDirectory(prefix="kvkeep-check-") as folder:
        (logs := Path(folder, "logs")).mkdir()
        supervisor = _Supervisor(Path(folder), flags.data_dir, flags.minutes)
        outcomes = []
        for step in steps:
            _say(f"{step.name:<12} ", end="")
            outcomes.append(outcome := supervisor.run(step, arguments.get(step.name, [])))
            problems = (f"  {line}" for line in outcome.problems())
            _say(f"{report.WORDS[outcome.result]:<8} {outcome.seconds:4.0f} s", *problems)
        _say("", *report.verdict(outcomes))
        try:
            report.write_archive(path, outcomes, logs)
        except OSError as e:
            raise ServeError(f"cannot write {path}: {e.strerror}") from None
    _say(f"The report and the logs are in {path}")
    return _EXIT_CODES[report.worst(outcome.result for outcome in outcomes)]
