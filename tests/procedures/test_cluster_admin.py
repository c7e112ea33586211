"""A short sequence of an admin's actions on a cluster. `main.py --cluster` runs many."""

import pytest
from clusters import sequence
from main import command_for, parse_options
from testbed import seeds


@pytest.mark.parametrize("seed", seeds(1))
def test_an_admin_without_force_loses_neither_a_byte_nor_the_majority(seed):
    options = parse_options(["--cluster", "--short"])
    result = sequence.run(seed, options)
    if result.broken_guarantee:
        pytest.fail(f"{result.broken_guarantee}\n{result.report}\nrepeat: {command_for(seed, options)}", pytrace=False)
