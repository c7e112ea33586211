"""Runs one sequence on both sides."""

from collections import Counter

from testbed.sequences import Violation

from .deployment import Deployment
from .reference import run_alone
from .rules import MORE_WORK, STORED_MISS, Judge

PAUSE_SECONDS = 0.5


def compare(files, counts, settings, steps):
    """Raises the first violation, and adds to `counts` what the sequence has covered."""
    settings = dict(settings)
    script = run_alone(files, settings, steps)
    counts["sequences that the engine alone ends early"] += len(script) < len(steps)
    try:
        counts += run_behind(files, settings, script)
    except Violation as violation:
        if violation.rule not in (MORE_WORK, STORED_MISS):
            raise
        # The gateway saves in the background and gives up slow lookups, so a busy machine may cost a hit.
        counts += run_behind(files, settings, script, PAUSE_SECONDS)
        counts[f"only without pauses: {violation}"] += 1


def run_behind(files, settings, script, pause=0):
    counts = Counter()
    if not script:
        return counts
    with Deployment() as deployment:
        deployment.start(files, settings)
        judge = Judge(counts)
        for step, turns in script:
            if pause:
                deployment.settle(pause)
            deployment.ask(turns) if turns else deployment.disturb(step)
            if (code := deployment.engine.process.poll()) is not None:
                raise Violation("fails", f"the engine has ended with {code} at {step}")
            judge.observe(step, turns)
            counts[step["do"]] += 1
        counts["restores"] += deployment.restores()
    return counts
