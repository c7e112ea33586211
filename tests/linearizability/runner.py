"""Records a history for each seed, and judges it."""

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from testbed import ROOT

from linearizability import porcupine
from linearizability.gateway_calls import STORES, GatewayCalls
from linearizability.history import History
from linearizability.session_calls import SHAPES, SessionCalls, choose
from linearizability.world import Packages, World

FOLDER = ROOT / "target/test-logs/histories"
HISTORIES_OF_A_WORLD = 100
"""Their garbage fits on its disks."""
GATEWAY_EVERY = 5


@dataclass(frozen=True)
class Verdict:
    seed: int
    history: History
    objection: str
    """Why the history is not linearizable."""
    failures: str
    """The calls that should have succeeded."""

    def __str__(self) -> str:
        fault = f", with a {self.history.fault.what} at {self.history.fault.began}" if self.history.fault else ""
        return f"seed {self.seed}{fault}:\n{self.objection}{self.failures}"


def record(world: World, seed: int) -> History:
    draw = random.Random(seed)
    if seed % GATEWAY_EVERY == 0:
        calls = GatewayCalls(world, choose(draw, STORES), seed)
    else:
        shape = choose(draw, SHAPES)
        calls = SessionCalls(world, shape, f"{shape.name}-{seed}.")
    calls.run(draw)
    world.heal(calls.history)
    calls.finish()
    return calls.history


def judge(history: History, seed: int, name: str) -> Verdict:
    """Keeps the history in a file unless it is right."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    file = FOLDER / f"{name}-{seed}.jsonl"
    history.write(file)
    objection = porcupine.objection(history.model, file)
    failures = "".join(f"this call should have succeeded in time: {entry}\n" for entry in history.needless_failures())
    if not objection and not failures:
        file.unlink()
    return Verdict(seed, history, objection and f"{file} is not linearizable:\n{objection}", failures)


def verdicts(size: int, seeds: Sequence[int], name: str, packages: Packages | None = None) -> Iterator[Verdict]:
    for first in range(0, len(seeds), HISTORIES_OF_A_WORLD):
        with World(size, packages or Packages()) as world:
            for seed in seeds[first : first + HISTORIES_OF_A_WORLD]:
                yield judge(record(world, seed), seed, name)


def totals(history: History) -> Counter[str]:
    """Counts what makes a history worth checking."""
    counts = Counter(["histories", *([history.fault.what] if history.fault else [])])
    for entry in history.entries:
        others = (other for other in history.entries if other.client != entry.client and other.is_known)
        counts["calls"] += 1
        counts["killed"] += entry.is_killed
        counts["paused"] += bool(entry.notes) and not entry.is_killed
        if entry.op["outcome"] == "done":
            counts.update(["succeeded", f"{history.model}: {entry.how}"])
            counts["guarded by a revision"] += "if_revision" in entry.op
            counts["overlapped a change"] += any(not other.is_read and other.may_act_during(entry) for other in others)
            counts["read in several pages"] += entry.how in ("tokens", "keys") and entry.steps > 2
        elif not entry.is_known and not entry.is_killed:
            counts[f"failed: {entry.how}"] += 1
    return counts
