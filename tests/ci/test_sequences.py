"""A random sequence that fails is shrunk to the few steps and settings that cause the failure."""

import pytest
from testbed.sequences import Violation, check


def run(settings, steps):
    if 3 in steps and 17 in steps and "window" in settings:
        raise Violation("tokens", f"{len(steps)} steps")
    if 5 in steps:
        raise Violation("hits", "another fault")


def test_a_failure_is_shrunk_to_the_steps_and_settings_that_break_the_same_rule():
    with pytest.raises(Violation, match="tokens: 2 steps") as raised:
        check(9, ["draft", "window", "sleep"], range(30), run)
    assert raised.value.__notes__ == [
        "KVKEEP_SEED=9 KVKEEP_ROUNDS=1 repeats it. It also fails with\n{'settings': ['window'], 'steps': [3, 17]}"
    ]


def test_a_sequence_without_a_violation_runs_once():
    calls = []
    check(1, ["window"], [1, 2], lambda *case: calls.append(case))
    assert calls == [(["window"], [1, 2])]
