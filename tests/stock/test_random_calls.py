"""A few sequences of random calls in each setup. main.py runs many."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from testbed import seeds

from stock.deployment import SETUPS
from stock.runner import Runner


@pytest.fixture(scope="module", params=SETUPS)
def runner(request: pytest.FixtureRequest) -> Iterator[Runner]:
    with closing(Runner(request.param)) as runner:
        yield runner


@pytest.mark.parametrize("seed", seeds(12))
def test_each_call_sees_and_changes_only_what_the_model_allows(runner: Runner, seed: int) -> None:
    _, report = runner.run(seed)
    if report:
        pytest.fail(report, pytrace=False)
