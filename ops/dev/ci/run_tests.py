"""Runs the tests of `make test`. It shows their progress, keeps their output in target/test-logs, and ends with a verdict."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PROGRESS_SECONDS = 30
LAST_LINES = 60
"""How much of its output a step shows if it has failed before its tests began."""
VARIABLES = {"NEXTEST_STATUS_LEVEL": "pass", "CARGO_TERM_COLOR": "never", "PY_COLORS": "0", "PYTHONUNBUFFERED": "1"}

COUNT = re.compile(r"(\d+) (passed|failed|exec failed|timed out|errors?)\b")
# A skipped Rust test returns early, so nextest counts it as passed. What nextest calls skipped belongs to the slow suites.
SKIPPED_IN_RUST = re.compile(r"^SKIPPED (?!\[)\S+: (.*)$", re.MULTILINE)
SKIPPED_IN_PYTHON = re.compile(r"^SKIPPED \[(\d+)\] \S+: (.*)$", re.MULTILINE)


@dataclass(frozen=True)
class Step:
    name: str
    command: str
    progress: str
    """A pattern whose last match says how far the step is."""
    totals: str
    """A pattern of the lines in which the runner counts its tests."""
    failures: str
    """A pattern of the line at which the runner's report of its failures begins."""


STEPS = [
    Step("Rust tests", "ops/dev/rust", r"\] \( *(\d+/\d+)\) ", r"^ *Summary \[.*", r"^ *Summary \["),
    Step("Python tests", "ops/dev/run", r"\[ *(\d+%)\]$", r"^\d+ \w+.* in [\d.]+s.*", r"^=+ (ERRORS|FAILURES) =+$"),
    Step("documentation tests", "make doctests", r"^running (\d+ tests)$", r"^test result: .*", r"^failures:$"),
]


@dataclass(frozen=True)
class Outcome:
    step: Step
    is_passed: bool
    passed: int
    failed: int
    skipped: Counter[str]
    """The number of skipped tests for each reason."""


def say(text: str) -> None:
    print(f"kvkeep: {text}", flush=True)


def clock(seconds: float) -> str:
    return f"{seconds // 60:.0f}:{int(seconds % 60):02}"


def read_outcome(step: Step, exit_code: int, output: str) -> Outcome:
    counts = COUNT.findall("\n".join(re.findall(step.totals, output, re.MULTILINE)))
    skipped = Counter(SKIPPED_IN_RUST.findall(output))
    passed = sum(int(number) for number, word in counts if word == "passed") - skipped.total()
    failed = sum(int(number) for number, word in counts if word != "passed")
    for number, reason in SKIPPED_IN_PYTHON.findall(output):
        skipped[reason] += int(number)
    return Outcome(step, exit_code == 0 and failed == 0 and passed > 0, passed, failed, skipped)


def execute(step: Step, log: Path) -> int:
    """Returns the exit code. Nothing that the step has started outlives it, even after an interruption."""
    began = time.monotonic()
    with log.open("w") as file:
        process = subprocess.Popen(
            ["bash", "-c", step.command],
            cwd=ROOT,
            env=os.environ | VARIABLES,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
        )
    try:
        while True:
            with contextlib.suppress(subprocess.TimeoutExpired):
                return process.wait(PROGRESS_SECONDS)
            states = re.findall(step.progress, log.read_text(errors="replace"), re.MULTILINE)
            say(f"[{clock(time.monotonic() - began)}] {step.name}: {states[-1] if states else 'starting'}")
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGINT)
        process.wait()


def run_step(step: Step, logs: Path) -> Outcome:
    log = logs / f"{step.name.split()[0].lower()}.log"
    say(f"running the {step.name}, with their output in {os.path.relpath(log, ROOT)}")
    exit_code = execute(step, log)
    output = log.read_text(errors="replace")
    outcome = read_outcome(step, exit_code, output)
    if not outcome.is_passed:
        report = re.search(step.failures, output, re.MULTILINE)
        print(output[report.start() :] if report else "\n".join(output.splitlines()[-LAST_LINES:]), flush=True)
    return outcome


def summary(outcomes: list[Outcome], seconds: float) -> str:
    lines = ["", f"The tests took {clock(seconds)} minutes."]
    for outcome in outcomes:
        advice = "" if outcome.is_passed else f"   FAILED: see above, and repeat them with `{outcome.step.command}`"
        counts = f"{outcome.passed:5} passed, {outcome.failed} failed, {outcome.skipped.total()} skipped"
        lines.append(f"  {outcome.step.name:20}{counts}{advice}")
    skipped = sum((outcome.skipped for outcome in outcomes), Counter[str]())
    if skipped:
        lines.append("Tests are skipped where this machine or user lacks something optional:")
        lines += [f"  {number:4}  {reason}" for reason, number in skipped.most_common()]
    lines.append("Real engines and other slow suites are not included: see CONTRIBUTING.md.")
    verdict = "PASSED" if all(outcome.is_passed for outcome in outcomes) else "FAILED"
    passed = sum(outcome.passed for outcome in outcomes)
    failed = sum(outcome.failed for outcome in outcomes)
    return "\n".join([*lines, f"{verdict}: {passed} passed, {failed} failed, {skipped.total()} skipped"])


def run_all(steps: list[Step], logs: Path) -> bool:
    began = time.monotonic()
    logs.mkdir(parents=True, exist_ok=True)
    outcomes = [run_step(step, logs) for step in steps]
    print(summary(outcomes, time.monotonic() - began))
    return all(outcome.is_passed for outcome in outcomes)


if __name__ == "__main__":
    for ending in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(ending, signal.default_int_handler)
    try:
        sys.exit(0 if run_all(STEPS, ROOT / "target/test-logs") else 1)
    except KeyboardInterrupt:
        sys.exit("kvkeep: the tests were interrupted")
