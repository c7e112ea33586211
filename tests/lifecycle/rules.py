"""Compares one life of `kvkeep serve` with the same life of `vllm serve`, and with what KVKeep promises beyond that."""

import re
from collections.abc import Iterator

from testbed.sequences import Violation

from .cases import Case, Life
from .outcome import Outcome
from .stand_in import SHM_BYTES

ENGINE_SHARE = 0.6
"""A default must leave this share of a memory limit to the engine."""


def violations(case: Case, life: Life, ours: Outcome, theirs: Outcome) -> Iterator[Violation]:
    for rule in (_control, _sizes, _status, _answers, _cache, _processes):
        for name, details in rule(case, life, ours, theirs):
            yield Violation(name, details)


def _is_refused(case: Case, life: Life, ours: Outcome) -> bool:
    """Returns whether it has rightly declined to start without something that the user has asked for."""
    is_killed = life.event and (life.event.phase, life.event.target) == ("launching", "server")
    is_full = life.obstacle == "full disk"
    lacks_server = is_killed or is_full or not case.has_room_for_cache
    needs_server = case.sessions or case.dram or case.idle is not None
    is_due = case.is_excessive or (needs_server and lacks_server) or (case.conversations and is_full)
    return bool(is_due) and not ours.answers


def _control(case: Case, life: Life, ours: Outcome, theirs: Outcome) -> Iterator[tuple[str, str]]:
    """A pod in which no engine works would pass every comparison."""
    [alone] = case.for_vllm(life).lives
    has_room = case.shm >= SHM_BYTES or not case.has_worker
    if has_room and not alone.obstacle and not (theirs.is_struck if alone.event else theirs.answers.get("first")):
        yield "vllm serve fails without a fault", theirs.output[-1000:]


def _sizes(case: Case, life: Life, ours: Outcome, theirs: Outcome) -> Iterator[tuple[str, str]]:
    if case.is_excessive:
        asked = case.nvme or case.dram
        if ours.answers:
            yield "accepts a size that cannot fit", f"{asked >> 20} MiB"
        elif len(set(re.findall(r"[\d.]+ ?[KMGT]iB", ours.output))) < 2:
            yield "refuses a size without the numbers", ours.output
    dram = ours.sizes.get("dram", 0)
    if case.memory and dram > case.memory * (1 - ENGINE_SHARE):
        yield "leaves the engine too little memory", f"{dram >> 20} of {case.memory >> 20} MiB"
    if ours.sizes.get("nvme", 0) > case.disk:
        yield "plans with more than the disk", str(ours.sizes)
    if case.has_worker and ours.free_shm is not None and ours.free_shm < SHM_BYTES and theirs.answers:
        yield "leaves the engine too little of /dev/shm", f"{ours.free_shm >> 20} of {case.shm >> 20} MiB are free"


def _status(case: Case, life: Life, ours: Outcome, theirs: Outcome) -> Iterator[tuple[str, str]]:
    event = life.event if ours.is_struck else None
    both = f"{ours.status}, and vllm serve with {theirs.status}"
    if ours.status is None:
        if theirs.status is not None:
            yield "does not end", f"vllm serve ends with {theirs.status}"
    elif _is_refused(case, life, ours) or (event and event.target == "gateway"):
        if ours.status == 0 and not (event and event.is_stop):
            yield "hides a failure", "it ends with 0"
    elif ours.is_stopped and not theirs.is_stopped:
        if event and event.is_fatal:
            yield "survives what ends vllm serve", f"which ends with {theirs.status}"
    elif ours.is_stopped or (event and event.is_stop):
        is_undisturbed = not life.in_drain or life.in_drain.is_stop or life.in_drain.target == "server"
        if theirs.status == 0 != ours.status and is_undisturbed:
            yield "fails at a stop", both
    elif theirs.is_stopped:
        yield "ends where vllm serve goes on", f"with {ours.status}"
    elif ours.status == 0 != theirs.status:
        yield "hides a failure", both
    elif event and event.phase == "loading" and event.target in ("core", "worker") and ours.status != theirs.status:
        yield "ends a failed start with another status", both


def _answers(case: Case, life: Life, ours: Outcome, theirs: Outcome) -> Iterator[tuple[str, str]]:
    right = theirs.answers.get("first")
    if right is None or _is_refused(case, life, ours):
        return
    event = life.event
    target = event and event.target
    expected = {"first"} | {name for name in ours.answers if theirs.answers.get(name, right) is not None}
    if target == "gateway":
        expected -= {"running"} | ({"first"} if not ours.answers else set())
    # The gateway acknowledges no turn that it cannot store.
    if case.conversations and (life.obstacle == "full disk" or target == "disk"):
        expected &= {"recovered"}
    for name in sorted(expected):
        if ours.answers.get(name) is None:
            yield "loses an answer", f"the answer `{name}`"
    for name, text in ours.answers.items():
        if text not in (None, right):
            yield "gives another answer", f"the answer `{name}` is {text!r} instead of {right!r}"


def _cache(case: Case, life: Life, ours: Outcome, theirs: Outcome) -> Iterator[tuple[str, str]]:
    if set(ours.caches) - {"on"}:
        if case.sessions:
            yield "serves without its sessions", str(ours.caches)
        elif "silent" in ours.caches:
            yield "serves without a cache, and no metric says so", str(ours.caches)
        elif case.has_room_for_cache:
            yield "serves without a cache", str(ours.caches)
    if ours.lost:
        yield "loses a turn", ", ".join(ours.lost)


def _processes(case: Case, life: Life, ours: Outcome, theirs: Outcome) -> Iterator[tuple[str, str]]:
    if ours.left and ours.status is not None:
        yield "leaves processes", ", ".join(ours.left)
    if ours.server_stays and case.idle != 0:
        yield "leaves its server", "which nobody has asked to stay"
    is_spared = ours.is_stopped and ours.caches[-1:] == ["on"] and not case.is_init
    if case.idle == 0 and is_spared and not ours.server_stays:
        yield "ends a server that should stay", "although its endpoint has idle=0"
