"""Runs one sequence on both sides."""

from testbed.sequences import Violation

from .deployment import Deployment
from .reference import run_alone
from .rules import Judge


def compare(files, counts, settings, steps):
    """Raises the first violation, a lost hit only if there is no other, and adds to `counts` what the sequence has covered."""
    settings = dict(settings)
    script = run_alone(files, settings, steps)
    counts["sequences that the engine alone ends early"] += len(script) < len(steps)
    if not script:
        return
    with Deployment() as deployment:
        deployment.start(files, settings)
        judge = Judge(counts)
        for step, turns in script:
            deployment.ask(turns) if turns else deployment.disturb(step)
            if (code := deployment.engine.process.poll()) is not None:
                raise Violation("fails", f"the engine has ended with {code} at {step}")
            judge.observe(step, turns)
            counts[step["do"]] += 1
        if judge.lost_hits:
            raise judge.lost_hits[0]
        counts["restores"] += deployment.restores()
