import pytest
from testbed import seeds

from sdk.rounds import run_round


@pytest.mark.parametrize("seed", seeds(2))
def test_no_byte_is_wrong_after_closes_pauses_and_restarts(seed):
    outcome = run_round(seed)
    assert not outcome.failures, "\n\n".join(outcome.failures)
    assert outcome.counts["hits: region"] and outcome.counts["blocks: read back"], outcome.counts
