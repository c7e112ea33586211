"""The events of a sequence. Each begins when all pods are ready, and leaves the wait for that to the next one."""

import shutil
import time

from guarantees import eventually, expect, require

from orchestration.orchestrator import PROBE_EVERY_S, Orchestrator
from orchestration.pods import Pod, copy_volume

DAY_S = 86400
CLOCK_ERRORS_S = [30 * DAY_S, 30 * DAY_S, 3650 * DAY_S, -30 * DAY_S]
HEAD_START_S = 7
"""Longer than the first server of `--join` looks for an existing cluster."""
WATCH_S = 4


def evict(orchestrator: Orchestrator) -> None:
    pod = orchestrator.random.choice(orchestrator.pods)
    orchestrator.delete(pod)
    time.sleep(orchestrator.random.choice([0, 0, 3]))
    orchestrator.schedule(pod, move_chance=0.8)


def roll_out(orchestrator: Orchestrator) -> None:
    """Unlike an eviction, a rollout waits only for the pod that it has replaced."""
    for pod in reversed(orchestrator.pods):
        orchestrator.delete(pod)
        orchestrator.schedule(pod)
        orchestrator.await_ready([pod])


def replace_hosts(orchestrator: Orchestrator) -> None:
    """One pod after the other returns with an empty volume."""
    for number, pod in enumerate(orchestrator.random.sample(orchestrator.pods, orchestrator.random.choice([1, 2, 2]))):
        if number:
            orchestrator.await_budget()
        orchestrator.delete(pod)
        lose_volume(orchestrator, pod)
        orchestrator.schedule(pod)


def lose_volume(orchestrator: Orchestrator, pod: Pod) -> None:
    orchestrator.tell(f"{pod.name} loses its volume")
    orchestrator.outcomes["a volume was lost"] += 1
    pod.lose_volume()


def outage(orchestrator: Orchestrator) -> None:
    """All pods fail at once. One of them can lose its volume, and then starts before the others."""
    pods = orchestrator.pods
    orchestrator.tell("kill all pods")
    for pod in pods:
        pod.process.kill()
    move_chance = orchestrator.random.choice([0, 0.5, 1])
    for pod in pods:
        pod.lose_memory()
        if orchestrator.chance(move_chance):
            orchestrator.move(pod)
    waiting = orchestrator.random.sample(pods, len(pods))
    if orchestrator.chance(0.5):
        early = pods[0] if orchestrator.chance(0.7) else waiting[0]
        waiting.remove(early)
        lose_volume(orchestrator, early)
        orchestrator.start(early)
        require_unready(early, HEAD_START_S, "a pod without a volume does not begin a second cluster")
    start_together(orchestrator, waiting)


def start_together(orchestrator: Orchestrator, pods: list[Pod]) -> None:
    for pod in pods:
        orchestrator.start(pod)
        time.sleep(orchestrator.random.choice([0, 0, 0, 1]))


def attach_old_volume(orchestrator: Orchestrator) -> None:
    """A pod starts on a snapshot of its volume, until it gets the real one back or an empty one."""
    pod = orchestrator.random.choice(orchestrator.pods)
    orchestrator.delete(pod)
    snapshot = copy_volume(pod.data, pod.data.with_suffix(".snapshot"))
    orchestrator.schedule(pod)
    orchestrator.await_budget()
    # The snapshot is outdated once the pod has taken part in a change.
    eventually(
        lambda: expect(orchestrator.load.turn([pod]), "a ready pod takes appends", pod.name), orchestrator.wait_s
    )
    orchestrator.await_budget()
    orchestrator.delete(pod)
    real = pod.data.rename(pod.data.with_suffix(".real"))
    snapshot.rename(pod.data)
    orchestrator.tell(f"{pod.name} gets an old snapshot of its volume")
    orchestrator.schedule(pod)
    require_unready(pod, WATCH_S, "an outdated copy is never ready")
    pod.lose_memory()
    if orchestrator.chance(0.7):
        orchestrator.tell(f"{pod.name} gets its real volume back")
        shutil.rmtree(pod.data)
        real.rename(pod.data)
    else:
        shutil.rmtree(real)
        lose_volume(orchestrator, pod)
    orchestrator.schedule(pod)


def clone_volume(orchestrator: Orchestrator) -> None:
    """A second process starts on a snapshot of a running pod's volume."""
    pod = orchestrator.random.choice(orchestrator.pods)
    clone = orchestrator.stateful_set.new_pod(pod.name)
    pod.pause()
    copy_volume(pod.data, clone.data)
    pod.resume()
    orchestrator.start(clone)
    require_unready(clone, WATCH_S, "the clone of a running pod is never ready")
    orchestrator.tell(f"delete {clone.data.name}")
    orchestrator.cluster.destroy(clone)


def require_unready(pod: Pod, seconds: float, guarantee: str) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        require(not pod.passes_probe(), guarantee, f"{pod.data.name}: {pod.log()[-1500:]}")
        time.sleep(2 * PROBE_EVERY_S)


def set_wrong_clock(orchestrator: Orchestrator) -> None:
    """A pod restarts on a host whose clock stays wrong. It leads at some time if the others restart too."""
    correct_clock(orchestrator)
    pod = orchestrator.random.choice(orchestrator.pods)
    error_s = orchestrator.random.choice(CLOCK_ERRORS_S)
    orchestrator.delete(pod)
    orchestrator.tell(f"the clock of {pod.name} is wrong by {error_s // DAY_S} days")
    pod.set_clock(error_s)
    orchestrator.schedule(pod)
    for _ in orchestrator.pods[1:]:
        orchestrator.await_budget()
        leaders = {entry["name"] for entry in pod.status().get("nodes", []) if entry["session_log"] == "leader"}
        if pod.name in leaders:
            orchestrator.outcomes["a pod with a wrong clock has led"] += 1
            eventually(orchestrator.append, orchestrator.wait_s)
            return
        for leader in [other for other in orchestrator.pods if other.name in leaders][:1]:
            orchestrator.delete(leader)
            orchestrator.schedule(leader)


def correct_clock(orchestrator: Orchestrator) -> None:
    """Restarts the pod too, because a running server waits for ten minutes before it follows a step of its clock."""
    for pod in orchestrator.pods:
        if pod.clock_error_s:
            orchestrator.delete(pod)
            orchestrator.tell(f"the clock of {pod.name} is corrected")
            pod.set_clock(0)
            orchestrator.schedule(pod)
            orchestrator.await_budget()
