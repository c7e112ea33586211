"""A few sequences of an operator's actions. main.py runs many."""

import pytest
import sequence
from main import command_for, parse_options
from testbed import seeds


@pytest.mark.parametrize("seed", seeds(12))
def test_an_operators_actions_keep_every_guarantee(seed):
    options = parse_options([])
    result = sequence.run(seed, options)
    if result.broken_guarantee:
        pytest.fail(f"{result.broken_guarantee}\n{result.report}\nrepeat: {command_for(seed, options)}", pytrace=False)
