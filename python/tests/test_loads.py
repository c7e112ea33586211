"""The choice between loading and computing, against an engine whose true times are known."""

import math
import random

import pytest
from kvkeep.connectors import speed
from kvkeep.connectors.loads import Loads
from testbed import seeds

DRAM = b"\2"
NVME = b"\3"
BLOCK = 16
COMPUTE = 0.001
"""Seconds for each block."""


class Engine:
    def __init__(self, dram, nvme, step=0.005, may_split=True):
        self.dram = dram
        self.nvme = nvme
        self.step = step
        self.now = 0.0
        self.loads = Loads(BLOCK, lambda first, end: (end - first) / BLOCK * COMPUTE, may_split)

    def moving(self, tiers):
        return tiers.count(DRAM) * self.dram + tiers.count(NVME) * self.nvme

    def seconds(self, tiers, loaded):
        return math.ceil(self.moving(tiers[:loaded]) / self.step) * self.step + (len(tiers) - loaded) * COMPUTE

    def load(self, tiers):
        self.loads.begin("r", b"", 0, tiers, self.now, True)
        for share_of_rank in (0.5, 1, 0.25):
            self.loads.report("r", self.moving(tiers) * share_of_rank)
        assert not self.loads.end("r", len(tiers), self.now)

    def serve(self, tiers):
        for began in (self.now - self.step, self.now):
            self.loads.after_step(1, began)
        if loaded := self.loads.choose(0, tiers, self.now):
            self.load(tiers[:loaded])
        return loaded

    def warm(self):
        for tier in (DRAM, DRAM, NVME, NVME):
            self.load(tier * 50_000)
        return self


@pytest.mark.parametrize("seed", seeds(20, first=0))
def test_a_hit_is_within_a_step_of_loading_or_computing_it_all(seed):
    draw = random.Random(seed)
    engine = Engine(
        COMPUTE / 20, COMPUTE * 10 ** draw.uniform(-1, 1), draw.choice([0.005, 0.03, 0.25]), seed % 2
    ).warm()
    for _ in range(50):
        tiers = DRAM * draw.choice([0, draw.randrange(2000)]) + NVME * int(2 ** draw.uniform(0, 14))
        best = min(engine.seconds(tiers, 0), engine.seconds(tiers, len(tiers)))
        assert engine.seconds(tiers, engine.serve(tiers)) <= best + engine.step * 1.001


@pytest.mark.parametrize(("may_split", "loaded"), [(True, 1000), (False, 0)])
def test_the_beginning_is_loaded_and_the_rest_on_a_slow_tier_is_computed(may_split, loaded):
    assert Engine(COMPUTE / 20, COMPUTE * 5, may_split=may_split).warm().serve(DRAM * 1000 + NVME * 1000) == loaded


def test_a_slow_tier_is_noticed_and_a_short_trial_finds_its_recovery():
    engine = Engine(0, COMPUTE * 5)
    hit = NVME * 1000
    assert [engine.serve(hit) for _ in range(3)] == [1000, 1000, 0]
    engine.now += 31
    assert [engine.serve(hit) for _ in range(2)] == [50, 0]
    engine.now = engine.now + 31
    engine.nvme = COMPUTE / 2
    assert [engine.serve(hit) for _ in range(3)] == [50, 1000, 1000]


def test_a_hit_is_computed_if_the_loads_before_it_take_longer():
    engine = Engine(COMPUTE / 2, COMPUTE).warm()
    engine.loads.begin("long", b"", 0, DRAM * 3000, 0.0, True)
    assert [engine.loads.choose(0, DRAM * 1000, now) for now in (0.0, 1.2)] == [0, 1000]
    engine.loads.after_step(7, 0.0)
    assert engine.loads.choose(0, DRAM * 1000, 0.0) == 1000, "computing would delay seven requests"


@pytest.mark.parametrize(("ahead", "loaded"), [(4, 1000), (20, 0)])
def test_computing_would_also_delay_the_requests_whose_loads_end_meanwhile(ahead, loaded):
    engine = Engine(COMPUTE * 0.3, COMPUTE).warm()
    for number in range(ahead):
        engine.loads.begin(str(number), b"", 0, DRAM * 1000, 0.0, True)
    assert engine.loads.choose(0, DRAM * 1000, 0.0) == loaded


def test_a_short_hit_does_not_count_a_load_that_it_overtakes():
    engine = Engine(COMPUTE / 2, COMPUTE).warm()
    engine.loads.begin("long", b"", 0, DRAM * 30_000, 0.0, True)
    assert engine.loads.choose(0, DRAM * 1000, 0.0) == 1000


def test_a_load_is_cut_once_when_it_has_taken_twice_the_time_of_computing():
    loads = Engine(0, 0).loads
    for name, may_cut in (("first", True), ("second", True), ("forced", False)):
        loads.begin(name, b"", 0, NVME * 10_000, 0.0, may_cut)
    assert [loads.after_step(0, now) for now in (19, 21, 39, 41, 1e6)] == [[], ["first"], [], ["second"], []]
    assert loads.end("first", 500, 21.0)


def test_late_tokens_take_as_long_as_was_measured_near_their_position(monkeypatch):
    now = 1.0
    measured = speed.Speed()
    monkeypatch.setattr(speed.time, "monotonic", lambda: now)
    assert measured.seconds_between(0, 100) is None
    for position, seconds in ((3000, 0.03), (100_000, 0.12), (None, 9.0)):
        number = measured.begin(1000, position)
        now += seconds
        measured.end(number)
    assert measured.seconds_between(0, 4000) == pytest.approx(0.12)
    assert measured.seconds_between(100_000, 200_000) == pytest.approx(12)
