"""The rule by which an engine computes what it would wait for, on a model of one disk."""

from random import Random

import pytest
from kvkeep.connectors.disk import DiskQueue
from testbed import seeds

READING = 0.06
COMPUTING = 0.2


@pytest.mark.parametrize(
    ("own", "others", "prefills", "is_alone", "waits"),
    [
        (0.33, 0, 0, False, True),
        (0.35, 0, 0, False, False),
        (0.35, 0, 0.1, False, True),
        (0.13, 0, 0, True, True),
        (0.15, 0, 0, True, False),
        (0, 0.16, 0, False, True),
        (0, 0.18, 0, False, False),
        (0.1, 0.11, 0, False, True),
        (0.1, 0.13, 0, False, False),
    ],
)
def test_the_wait_is_weighed_against_computing_behind_the_queued_prefills(own, others, prefills, is_alone, waits):
    disk = DiskQueue()
    disk.add(now=10, seconds=own)
    disk.report(asked_at=10, wait=own + others)
    assert disk.is_worth_waiting(10, READING, COMPUTING, prefills, is_alone) == waits


def test_only_the_wait_beyond_the_own_reads_is_that_for_others():
    disk = DiskQueue()
    disk.add(now=10, seconds=2)
    assert disk.wait_for_others(10) == 0
    disk.report(asked_at=11, wait=0.5)
    assert disk.wait_for_others(11) == 0, "the server sees only the beginning of a load"
    disk.report(asked_at=11, wait=3)
    assert [disk.wait_for_others(now) for now in (11, 13, 15)] == [2, 1, 0]


def test_own_reads_count_once_and_old_reports_run_out():
    disk = DiskQueue()
    disk.report(asked_at=10, wait=2)
    disk.add(now=11, seconds=4)
    assert disk.wait(11) == 5
    disk.report(asked_at=10.5, wait=2.5)
    assert disk.wait(11) == 6, "this report was asked for before the read began"
    disk.report(asked_at=12, wait=5)
    assert disk.wait(12) == 5
    disk.report(asked_at=11.5, wait=100)
    assert [disk.wait(now) for now in (12, 16, 30)] == [5, 1, 0]


@pytest.mark.parametrize("seed", seeds(5))
@pytest.mark.parametrize("overload", [2, 4])
@pytest.mark.parametrize("step", [0.01, 0.2])
def test_eight_engines_keep_an_overloaded_disk_busy_and_its_queue_steady(seed, overload, step):
    """Each engine acts on a lookup up to a step after the server has answered it."""
    random = Random(seed)
    engines = [DiskQueue() for _ in range(8)]
    events = []
    now = 0.0
    for request in range(4000):
        now += random.expovariate(overload / READING)
        events += [(now, "lookup", request), (now + random.uniform(0, step), "decision", request)]
    free_at = 0.0
    reads = 0
    answers = {}
    for at, what, request in sorted(events):
        disk = engines[request % 8]
        if what == "lookup":
            answers[request] = (at, max(0, free_at - at), reads)
            continue
        asked_at, wait, known_reads = answers[request]
        disk.report(asked_at, wait)
        if disk.is_worth_waiting(at, READING, COMPUTING, prefills=0, is_alone=False):
            disk.add(at, READING)
            free_at = max(free_at, at) + READING
            unseen = (reads - known_reads) * READING
            assert free_at - at <= 2 * COMPUTING + unseen + 1e-9, "only reads since the lookup may exceed the limit"
            reads += 1
    assert reads * READING / free_at > 0.98, "an oscillating queue would run empty"
