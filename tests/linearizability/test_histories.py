"""Sessions and the gateway's conversations are linearizable. A seed fixes what clients draw, but not how their calls interleave."""

import threading
from collections import Counter

import pytest
from testbed import seeds

from linearizability import runner
from linearizability.session_calls import MANY_APPENDS, MANY_BLOCKS, SessionCalls
from linearizability.world import Packages, World

SECONDS_OF_A_HISTORY = 30
MAX_STEPS = 200


def check(size, drawn):
    totals = Counter()
    wrong = []
    for verdict in runner.verdicts(size, drawn, f"{size}-nodes"):
        totals += runner.totals(verdict.history)
        if verdict.objection or verdict.failures:
            wrong.append(verdict.seed)
            print(verdict, flush=True)
    print(dict(sorted(totals.items())))
    assert wrong == []
    assert totals["succeeded"] > totals["calls"] / 3
    assert totals["overlapped a change"] > totals["succeeded"] / 4
    assert totals["paused"] > totals["calls"] / 10
    if len(drawn) >= 100:
        kinds = [
            "save",
            "append",
            "truncate",
            "delete",
            "open",
            "fork",
            "tokens",
            "keys",
            "restore",
            "export",
            "backup",
        ]
        expected = [
            "killed",
            "guarded by a revision",
            "read in several pages",
            "conversation: turn",
            *(f"session: {kind}" for kind in kinds),
        ]
        assert [name for name in expected if not totals[name]] == []


@pytest.mark.timeout(300 + SECONDS_OF_A_HISTORY * len(seeds(15)))
def test_histories_on_one_node_are_linearizable():
    check(1, seeds(15))


@pytest.mark.timeout(300 + SECONDS_OF_A_HISTORY * len(seeds(3)))
def test_histories_on_three_nodes_with_faults_are_linearizable():
    check(3, seeds(3))


@pytest.fixture(scope="module")
def one_node():
    with World(1, Packages()) as world:
        yield world


@pytest.mark.parametrize(
    ("how", "shape"),
    [
        ("tokens", MANY_APPENDS),
        ("keys", MANY_BLOCKS),
        ("restore", MANY_APPENDS),
        ("export", MANY_APPENDS),
        ("backup", MANY_APPENDS),
    ],
)
def test_a_read_succeeds_with_an_append_before_each_of_its_steps(one_node, how, shape):
    calls = SessionCalls(one_node, shape, f"growing-{how}.")
    reader = calls.commands if how in ("export", "backup") else calls.readers[0]
    appends = []
    one_at_a_time = threading.Lock()

    def append_first():
        with one_at_a_time:
            if len(appends) < MAX_STEPS:
                appends.append(calls.append(calls.writers[0], shape.turn_lengths[0], None))

    read = calls.history.call(reader, how, {"call": "read"}, on_step=append_first)
    calls.finish()
    assert read.op["outcome"] == "done"
    assert {append.op["outcome"] for append in appends} == {"done"}
    assert len(appends) < MAX_STEPS, "the read has waited for the appends to end"
    assert runner.judge(calls.history, 0, f"growing-{how}").objection == ""
