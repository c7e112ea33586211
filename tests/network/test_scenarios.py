"""Each case of scenarios.py. `-rP` shows what the engines have noticed."""

import os
import re

import pytest
import scenarios


def identifier(name):
    return re.sub(r"\W+", "_", name.replace("KVKeep, ", ""))


@pytest.mark.parametrize("name", [name for name, *_ in scenarios.shared_cache_cases()], ids=identifier)
def test_engines_find_what_other_hosts_have_stored(name):
    assert scenarios.run_case(name)


@pytest.mark.parametrize("name", [name for name, *_ in scenarios.fault_cases(None)], ids=identifier)
def test_the_engines_of_healthy_hosts_keep_working(name):
    assert scenarios.run_case(name)


@pytest.mark.skipif(
    not os.environ.get("KVKEEP_TRACES"), reason="set KVKEEP_TRACES (docs/getting-started/planning.md#public-traces)"
)
@pytest.mark.parametrize("name", [name for name, *_ in scenarios.pooling_cases(None)], ids=identifier)
def test_nodes_pool_their_space(name):
    assert scenarios.run_case(name)
