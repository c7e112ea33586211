"""A deletion through a gateway without a database takes effect at one moment, whatever another client does meanwhile."""

import itertools

import pytest
from scripted_engine import MODEL, ScriptedEngine
from testbed import eventually

from linearizability.gateway_calls import GatewayClient
from linearizability.world import Packages, World


@pytest.fixture(scope="module")
def gateways():
    with World(1, Packages()) as world, ScriptedEngine() as engine:
        yield [world.client(name, lambda node: GatewayClient(node, engine, [])) for name in ("paused", "other")]


def conversation(gateway):
    return f"conversations/{gateway.request('conversations', {})[1]['id']}"


def item(gateway):
    items = f"{conversation(gateway)}/items"
    return f"{items}/{gateway.request(items, {'items': [{'role': 'user', 'content': 'one'}]})[1]['last_id']}"


def only_response(gateway):
    return f"responses/{gateway.request('responses', {'model': MODEL, 'input': 'one'})[1]['id']}"


def continued_response(gateway):
    path = only_response(gateway)
    gateway.request("responses", {"model": MODEL, "input": "two", "previous_response_id": path.split("/")[1]})
    return path


def delete_twice(paused, other, path, at_step):
    """Returns the statuses, of which there is only one if the first deletion has fewer steps."""
    statuses = []
    steps = itertools.count()

    def on_step():
        if next(steps) == at_step:
            statuses.append(None)
            statuses[0] = other.request(path, method="DELETE")[0]
        return True

    paused.proxy.on_step = on_step
    status, _ = paused.request(path, method="DELETE")
    paused.proxy.on_step = lambda: True
    eventually(lambda: None not in statuses, what="the other deletion ends")
    return sorted([*statuses, status])


@pytest.mark.parametrize("create", [conversation, item, only_response, continued_response])
def test_only_one_deletion_succeeds_at_whichever_step_the_other_one_comes(gateways, create):
    paused, other = gateways
    for at_step in itertools.count():
        statuses = delete_twice(paused, other, create(other), at_step)
        if statuses == [200]:
            break
        assert statuses == [200, 404], at_step
    assert at_step > 4


def continue_during_deletion(paused, other, at_step):
    """Returns the reply to a request that continues a response, or None if its deletion has fewer steps."""
    path = only_response(other)
    replies = []
    steps = itertools.count()

    def on_step():
        if next(steps) == at_step:
            replies.append(None)
            request = {"model": MODEL, "input": "two", "previous_response_id": path.split("/")[1]}
            replies[0] = other.request("responses", request)
        return True

    paused.proxy.on_step = on_step
    assert paused.request(path, method="DELETE")[0] == 200
    paused.proxy.on_step = lambda: True
    eventually(lambda: None not in replies, what="the continuation ends")
    assert other.request(path)[0] == 404
    return replies[0] if replies else None


def test_a_continuation_that_was_acknowledged_survives_the_deletion_of_the_first_response(gateways):
    paused, other = gateways
    acknowledged = 0
    for at_step in itertools.count():
        if (reply := continue_during_deletion(paused, other, at_step)) is None:
            break
        if reply[0] == 200:
            acknowledged += 1
            assert other.request(f"responses/{reply[1]['id']}")[0] == 200, at_step
    assert acknowledged > 4
