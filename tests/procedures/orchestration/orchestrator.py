"""One sequence: its pods, its load, and an orchestrator that knows nothing but the probes."""

import argparse
import random
import time
from collections import Counter

from clusters.load import Load
from guarantees import expect, require

from orchestration.pods import Pod, StatefulSet

WEEK_S = 7 * 86400
PROBE_EVERY_S = 0.2


class Orchestrator:
    def __init__(self, seed: int, options: argparse.Namespace) -> None:
        self.random = random.Random(seed)
        self.wait_s = options.wait_s
        self.stateful_set = StatefulSet(options.programs)
        self.cluster = self.stateful_set.cluster
        self.pods = self.stateful_set.pods
        self.load = Load(self.cluster, seed, ttl_s=WEEK_S)
        self.story: list[str] = []
        self.outcomes = Counter[str]()
        self._began = time.monotonic()

    def tell(self, text: str) -> None:
        self.story.append(f"    {time.monotonic() - self._began:5.1f} s: {text}")

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def delete(self, pod: Pod) -> None:
        """Ends a pod gracefully, or together with its host."""
        if self.chance(0.6):
            self.tell(f"stop {pod.name}")
            require(pod.stop() == 0, "a stop succeeds", f"{pod.name}: {pod.log()[-1000:]}")
        else:
            self.tell(f"kill {pod.name}")
        pod.lose_memory()

    def schedule(self, pod: Pod, move_chance: float = 0.5) -> None:
        """Starts a deleted pod, often at a new address."""
        if self.chance(move_chance):
            self.move(pod)
        self.start(pod)

    def move(self, pod: Pod) -> None:
        self.outcomes["a pod got a new address"] += 1
        self.stateful_set.move(pod)

    def start(self, pod: Pod) -> None:
        self.tell(f"start {pod.data.name} at {pod.peer_address}")
        self.stateful_set.start(pod)

    def await_ready(self, pods: list[Pod]) -> None:
        """Returns as soon as all pass their probe in a row. The pause does not grow, because any delay would help the cluster."""
        deadline = time.monotonic() + self.wait_s
        while unready := next((pod for pod in pods if not pod.passes_probe()), None):
            require(not unready.has_exited(), "a pod does not exit", f"{unready.name}: {unready.log()[-1000:]}")
            evidence = f"{unready.name}: {unready.last_probe}\n{unready.log()[-1500:]}"
            require(time.monotonic() < deadline, "every pod becomes ready without an admin", evidence)
            pods = [unready, *(pod for pod in pods if pod is not unready)]
            time.sleep(PROBE_EVERY_S)

    def await_budget(self) -> None:
        """A budget of one allows a disruption when all pods are ready."""
        self.await_ready(self.pods)
        self.tell("all pods are ready")

    def append(self) -> None:
        expect(self.load.turn(), "the cluster takes appends", self.load.outcomes)
