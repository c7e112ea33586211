"""Runs suites one after the other within a time limit, and records their results."""

import contextlib
import math
import os
import signal
import subprocess
import time
from collections.abc import Iterable
from datetime import UTC, datetime
from enum import Enum
from pathlib import Path

import checkout
from suite import Suite, When, code_digest
from suite_results import Record, Result

TEST_MINUTES = 10
"""The time of `make test` after `make debug`, on a machine on which the suites take the times in suites.toml."""
PATIENCE = 3
INSTALL_MINUTES = 15
"""A suite fails after `PATIENCE` times its expected time, and these further minutes for what it installs."""
OVERTIME_MINUTES = 8
"""A suite is stopped this long after the time of the whole run, and then has no result."""
STOP_SECONDS = 30
"""The time that a stopped suite has to clean up."""
LAST_LINES = 40


class Outcome(Enum):
    PASSED = "passed"
    FAILED = "FAILED"
    TOO_LONG = "FAILED at its time limit"
    STOPPED = "NOT FINISHED"


def say(text: str) -> None:
    print(f"kvkeep: {text}", flush=True)


def stop_on_signals() -> None:
    """Lets `execute` end its command, which has a session of its own and would otherwise keep running."""
    for ending in (signal.SIGTERM, signal.SIGHUP):
        # nohup has asked to ignore it.
        if signal.getsignal(ending) is not signal.SIG_IGN:
            signal.signal(ending, signal.default_int_handler)


def execute(command: str, limit_minutes: float, log: Path | None = None) -> Outcome:
    """Nothing in the command's process group outlives the call."""
    with log.open("w") if log else contextlib.nullcontext() as output:
        process = subprocess.Popen(
            ["bash", "-euo", "pipefail", "-c", command],
            cwd=checkout.ROOT,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        return Outcome.FAILED if process.wait(60 * limit_minutes) else Outcome.PASSED
    except subprocess.TimeoutExpired:
        return Outcome.TOO_LONG
    finally:
        end_group(process)


def end_group(leader: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + STOP_SECONDS
    with contextlib.suppress(ProcessLookupError):
        os.killpg(leader.pid, signal.SIGTERM)
        while time.monotonic() < deadline:
            leader.poll()
            os.killpg(leader.pid, 0)
            time.sleep(0.05)
        os.killpg(leader.pid, signal.SIGKILL)
    leader.wait()


class Runner:
    """Starts only the suites that are expected to end in time. It learns how slow the machine is from those that have run."""

    def __init__(self, within_minutes: float, record: Record | None = None, logs: Path | None = None) -> None:
        self._end = time.monotonic() + 60 * within_minutes
        self._record = record
        self._content = checkout.content() if record else {}
        """What the programs were built from. A result counts only while the checkout has this content."""
        self._logs = logs
        self._expected_minutes = 0.0
        self._actual_minutes = 0.0
        self.lines: list[str] = []
        """What became of each suite for which there was time."""
        self.has_failed = False

    def learn(self, expected_minutes: float, actual_minutes: float) -> None:
        self._expected_minutes += expected_minutes
        self._actual_minutes += actual_minutes

    def minutes_left(self) -> float:
        return (self._end - time.monotonic()) / 60

    def minutes_for(self, suite: Suite) -> float:
        slowness = self._actual_minutes / self._expected_minutes if self._expected_minutes else 1.0
        return suite.minutes * max(1.0, slowness)

    def run_all(self, suites: Iterable[Suite]) -> list[Suite]:
        """Returns the suites for which no time was left."""
        left_out = []
        for suite in suites:
            if suite.when is not When.ALWAYS and self.minutes_for(suite) > self.minutes_left():
                left_out.append(suite)
            elif edited := self._edited_file(suite):
                self._note(f"{suite.name}: NOT RUN, because {edited} has changed since this run began")
                self.has_failed = True
            else:
                self.run(suite)
        return left_out

    def run(self, suite: Suite) -> None:
        own_limit = PATIENCE * self.minutes_for(suite) + INSTALL_MINUTES
        run_limit = math.inf if suite.when is When.ALWAYS else self.minutes_left() + OVERTIME_MINUTES
        log = self._logs / f"{suite.name}.log" if self._logs else None
        say(f"{suite.name}: {suite.run}")
        began = time.monotonic()
        outcome = execute(suite.run, min(own_limit, run_limit), log)
        minutes = (time.monotonic() - began) / 60
        if outcome is Outcome.TOO_LONG and run_limit < own_limit:
            outcome = Outcome.STOPPED
        self.learn(suite.minutes, minutes)

        line = f"{suite.name}: {outcome.value} in {minutes:.1f} minutes ({suite.minutes:g} expected)"
        if outcome in (Outcome.FAILED, Outcome.TOO_LONG):
            self.has_failed = True
            if log:
                print(*log.read_text(errors="replace").splitlines()[-LAST_LINES:], sep="\n")
                line += f". Its output is in {os.path.relpath(log, checkout.ROOT)}"
        if edited := self._edited_file(suite):
            line += f". This does not count, because {edited} changed meanwhile"
        elif self._record and outcome is not Outcome.STOPPED:
            result = Result(
                suite=suite.name,
                passed=outcome is Outcome.PASSED,
                ended=datetime.now(UTC).strftime("%Y-%m-%d %H:%M:%S"),
                minutes=round(minutes, 1),
                content=suite.digest(self._content),
                code=code_digest(self._content),
            )
            self._record.add(result)
        self._note(line)

    def _edited_file(self, suite: Suite) -> str | None:
        if not self._record:
            return None
        differences = self._content.items() ^ checkout.content().items()
        return min((name for name, _ in differences if suite.depends_on(name)), default=None)

    def _note(self, line: str) -> None:
        say(line)
        self.lines.append(line)
