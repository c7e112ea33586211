"""Plays a case with both commands, each in a pod of its own, and reports the rules that it breaks."""

import os
import pickle
import pprint
import subprocess
import sys
import tempfile
import threading
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

from testbed import ROOT

from . import rules
from .cases import Case
from .engines import Engine
from .outcome import Outcome

LOGS = ROOT / "target/test-logs/lifecycle"
AS_ROOT = ["--map-root-user"] if os.geteuid() else []
ISOLATED = ["setpriv", "--pdeathsig", "KILL", "unshare", *AS_ROOT, "--net", "--pid", "--mount-proc", "--kill-child"]
"""No packet leaves these namespaces, and no process or mount outlives the runner."""


def can_isolate() -> bool:
    return subprocess.run([*ISOLATED, "true"], capture_output=True, check=False).returncode == 0


@dataclass
class Verdict:
    outcomes: list[Outcome]
    broken: list[str] = field(default_factory=list)
    """The names of the rules."""
    report: str = ""


class Runner:
    """Thread safe."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._alone: dict[Case, Outcome] = {}
        self._locks: dict[Case, threading.Lock] = defaultdict(threading.Lock)

    def play(self, case: Case, is_alone: bool) -> list[Outcome]:
        with tempfile.TemporaryDirectory(prefix="pod-") as folder:
            Path(folder, "case").write_bytes(pickle.dumps((case, self._engine, is_alone)))
            command = [*ISOLATED, sys.executable, "-m", "lifecycle.player", folder]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode:
                logs = [log.read_text(errors="replace")[-3000:] for log in sorted(Path(folder).glob("*.log"))]
                raise RuntimeError("\n".join([f"the pod has failed with {case}", *logs, done.stderr]))
            return pickle.loads(Path(folder, "outcomes").read_bytes())

    def alone(self, case: Case) -> Outcome:
        """Each life of `vllm serve` gets a fresh pod, so it never suffers from its own orphans."""
        with self._locks[case]:
            if case not in self._alone:
                [self._alone[case]] = self.play(case, is_alone=True)
        return self._alone[case]

    def judge(self, name: str, case: Case) -> Verdict:
        """The output of a life that breaks a rule stays in a file with this name."""
        verdict = Verdict(self.play(case, is_alone=False))
        for number, (life, ours) in enumerate(zip(case.lives, verdict.outcomes, strict=True), 1):
            theirs = self.alone(case.for_vllm(life))
            if found := list(rules.violations(case, life, ours, theirs)):
                LOGS.mkdir(parents=True, exist_ok=True)
                log = LOGS / f"{name}-life-{number}.log"
                log.write_text(f"{ours.output}\n\nvllm serve:\n{theirs.output}")
                lines = [f"{name}, life {number}:", *found, f"kvkeep serve: {ours}", f"vllm serve: {theirs}", log]
                verdict.report += "\n  ".join(map(str, lines)) + "\n"
                verdict.broken += [violation.rule for violation in found]
        if verdict.broken:
            verdict.report += pprint.pformat(case, width=140)
        return verdict
