"""A few seeds of the load, and planted faults that its checks must notice. main.py runs many seeds."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from testbed import seeds
from testbed.sequences import Violation

from load import audit
from load.actor import HOT_PREFIXES, hot_prefix
from load.host import MODELS
from load.runner import Runner


@pytest.fixture(scope="module")
def one_node() -> Iterator[Runner]:
    with closing(Runner(1)) as runner:
        yield runner


@pytest.fixture(scope="module")
def three_nodes() -> Iterator[Runner]:
    with closing(Runner(3)) as runner:
        yield runner


def check(runner: Runner, seed: int) -> None:
    if failure := runner.run(seed).failure:
        pytest.fail(failure, pytrace=False)


@pytest.mark.parametrize("seed", seeds(2))
def test_a_frozen_late_or_dead_client_costs_only_itself(one_node: Runner, seed: int) -> None:
    check(one_node, seed)


@pytest.mark.parametrize("seed", seeds(1))
def test_a_frozen_late_or_dead_client_costs_only_itself_in_a_cluster(three_nodes: Runner, seed: int) -> None:
    check(three_nodes, seed)


def test_the_server_has_every_gauge_that_the_audit_reads(one_node: Runner) -> None:
    assert not set(audit.OF_CLIENTS) - set(one_node.host.gauges(0))


def test_the_audit_notices_a_forgotten_lease(one_node: Runner, monkeypatch: pytest.MonkeyPatch) -> None:
    namespace = one_node.host.namespace(0, MODELS[0])
    model = MODELS[0]
    assert namespace.put_from([b"leased"], [bytes(model.part_bytes)] * 2, parts=[(0, 0), (0, 1)]).all_kept
    lease = namespace.lookup([b"leased"], lease=600).lease_id
    with monkeypatch.context() as patch, pytest.raises(Violation, match="left over: .*kvkeep_leases on node 0"):
        patch.setattr(audit, "SETTLE_SECONDS", 0)
        audit.expect_zero(one_node.host, audit.OF_CALLS, "with a lease")
    namespace.release(lease)
    audit.expect_zero(one_node.host, audit.OF_CALLS, "without it")


def test_the_clients_notice_one_wrong_byte(one_node: Runner) -> None:
    planted = 0
    host = one_node.host
    host.fill()
    for model in MODELS:
        parts = [(0, rank) for rank in range(model.ranks)]
        # The clients read nothing else first.
        host.stored[model].clear()
        host.stored[model].append(hot_prefix(planted, 0, 1))
        for [key] in (hot_prefix(planted, number, 1).keys for number in range(HOT_PREFIXES)):
            contents = [bytearray(model.content(key, rank)) for _, rank in parts]
            for content in contents:
                content[-1] ^= 1
            assert host.namespace(0, model).put_from([key], contents, parts=parts, keep=True).all_kept
    assert "wrong byte" in one_node.run(planted).failure
