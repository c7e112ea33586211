"""A few rounds of rounds.py."""

import pytest
from one_round import DELAYS_MS
from rounds import run_round
from testbed import program, seeds


@pytest.mark.parametrize("seed", seeds(len(DELAYS_MS)))
def test_acknowledged_sessions_survive_a_lost_disk(seed):
    result = run_round(seed, program("kvkeepd").parent, is_idle=False)
    assert result and result["sessions"] and result["lost"] == 0, result


@pytest.mark.parametrize("seed", seeds(2))
def test_idle_sessions_survive_kills_and_partitions(seed):
    result = run_round(seed, program("kvkeepd").parent, is_idle=True)
    assert result and result["appends"] and result["returns"] and result["lost"] == 0, result
