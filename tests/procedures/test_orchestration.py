"""A short sequence of what Kubernetes does to a cluster. `main.py --kubernetes` runs many."""

import pytest
from main import command_for, parse_options
from orchestration import sequence
from testbed import seeds


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", seeds(1))
def test_an_orchestrator_that_respects_the_probes_loses_no_byte_and_needs_no_admin(seed):
    options = parse_options(["--kubernetes", "--short", "--wait-s", "240"])
    result = sequence.run(seed, options)
    if result.broken_guarantee:
        pytest.fail(f"{result.broken_guarantee}\n{result.report}\nrepeat: {command_for(seed, options)}", pytrace=False)
