"""One sequence of each kind with the stand-in, and faults that the rules must notice. main.py runs many, also with vLLM."""

import math
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from testbed import seeds

from lifecycle import engines, rules
from lifecycle.cases import KINDS, LONG_DRAIN, MIB, Case, Event, Life, draw
from lifecycle.runner import Runner, can_isolate

pytestmark = pytest.mark.skipif(not can_isolate(), reason="no right to create namespaces")


@pytest.fixture(scope="module")
def runner():
    return Runner(engines.stand_in())


@pytest.mark.timeout(900)
def test_kvkeep_serve_lives_no_worse_than_vllm_serve(runner):
    with ThreadPoolExecutor(4) as pool:
        verdicts = list(pool.map(lambda seed: runner.judge(f"seed-{seed}", draw(seed)), seeds(len(KINDS), first=0)))
    if reports := [verdict.report for verdict in verdicts if verdict.broken]:
        pytest.fail("\n\n".join(reports), pytrace=False)


def broken_by(case, ours, theirs):
    return [violation.rule for violation in rules.violations(case, case.lives[0], ours, theirs)]


def test_the_rules_notice_the_orphans_of_an_engine_alone(runner):
    case = Case((Life(Event("loading", "command", "SIGKILL", math.inf)),))
    outcome = runner.alone(case)
    assert (outcome.status, outcome.left) == (-9, ["core", "worker"])
    assert broken_by(case, outcome, outcome) == ["leaves processes"]


def test_the_rules_notice_an_answer_that_a_stop_has_cut(runner):
    drained = Case((Life(Event("answering", "command", "SIGTERM", 0.3)),), drain=LONG_DRAIN)
    cut = replace(drained, drain=0, lives=(Life(Event("answering", "command", "SIGTERM", math.inf)),))
    assert broken_by(drained, runner.alone(cut), runner.alone(drained)) == ["loses an answer"]


@pytest.mark.parametrize("conversations", [False, True])
def test_ctrl_c_ends_a_command_whose_server_is_still_starting(runner, conversations):
    case = Case((Life(Event("launching", "command", "SIGINT", math.inf)),), conversations=conversations)
    verdict = runner.judge(f"ctrl-c-{conversations}", case)
    assert verdict.outcomes[0].is_struck and not verdict.broken, verdict.report


def test_the_smallest_dev_shm_is_still_accepted_with_the_files_of_a_killed_engine(runner):
    crash = Life(Event("serving", "everything", "SIGKILL", math.inf))
    verdict = runner.judge("smallest-shm", Case((crash, Life()), shm=384 * MIB, dram=None, sessions="durable"))
    assert not verdict.broken, verdict.report
    assert [outcome.caches for outcome in verdict.outcomes] == [["on"], ["on"]]
