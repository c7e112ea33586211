"""kvkeepctl through nginx, to a server that requires a token in each call."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import closing

import pytest
from testbed import clean_environment, program

from stock.callers import Caller
from stock.contents import LAYOUT
from stock.deployment import PROXIES, SETUPS, TENANTS, Deployment
from stock.journal import Journal
from stock.rights import Connection, Token

pytestmark = pytest.mark.parametrize("route", PROXIES)


@pytest.fixture(scope="module")
def deployment() -> Iterator[Deployment]:
    """Each tenant has one session, which is named after it."""
    with closing(Deployment(SETUPS["server-nginx"])) as running, closing(running.connect(0)) as channel:
        for tenant in TENANTS:
            owner = Caller(tenant, channel, Connection(False), Journal(), running.tokens[tenant, "write"])
            [reply] = owner.call(
                "Blocks.RegisterNamespace", {"name": "chat", "layout": LAYOUT, "weights_id": "w"}
            ).replies
            owner.call("Sessions.Save", {"name": {"handle": reply.handle, "session_id": tenant}, "token_ids": [1]})
        yield running


def ctl(deployment: Deployment, route: str, token: Token | None, words: str) -> subprocess.CompletedProcess[str]:
    [address] = deployment.routes[route]
    command = [program("kvkeepctl"), "--endpoint", f"http://{address}", "--json", *words.split()]
    environment = clean_environment() | ({"KVKEEP_TOKEN": token.secret} if token else {})
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def session_ids(done: subprocess.CompletedProcess[str]) -> list[str]:
    assert done.returncode == 0, done.stdout + done.stderr
    return [session["session_id"] for session in json.loads(done.stdout)["sessions"]]


def test_each_tenant_lists_only_its_own_sessions(deployment: Deployment, route: str) -> None:
    for tenant in TENANTS:
        assert session_ids(ctl(deployment, route, deployment.tokens[tenant, "read"], "session list")) == [tenant]


def test_an_administrator_acts_for_another_tenant_only_in_that_command(deployment: Deployment, route: str) -> None:
    token = deployment.tokens["acme", "admin"]
    assert session_ids(ctl(deployment, route, token, "session list --tenant globex")) == ["globex"]
    assert session_ids(ctl(deployment, route, token, "session list")) == ["acme"]


@pytest.mark.parametrize("words", ["status", "session list --tenant globex"])
def test_nobody_inherits_the_rights_of_an_administrator(deployment: Deployment, route: str, words: str) -> None:
    for token in (None, Token("acme", "admin", "wrong"), deployment.tokens["acme", "write"]):
        assert ctl(deployment, route, deployment.tokens["acme", "admin"], words).returncode == 0
        refused = ctl(deployment, route, token, words)
        assert refused.returncode != 0
        assert "denied" in refused.stdout + refused.stderr
