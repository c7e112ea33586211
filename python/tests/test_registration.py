"""The log lines about the server that registration.py writes for all connectors."""

import logging
import uuid

import pytest
from conftest import eventually, layout

import kvkeep
from kvkeep.connectors import registration
from kvkeep.connectors.registration import Registration

log = logging.getLogger("kvkeep.test")


@pytest.fixture(autouse=True)
def all_levels(caplog):
    caplog.set_level(logging.INFO)


def registered(endpoint: str, name: str, weights_id: str = "weights", **more) -> Registration:
    namespace = kvkeep.Client(endpoint).namespace(name, layout(), weights_id)
    made = Registration(namespace, weights_id, log=log, **{"update_weights": False} | more)
    made.start()
    return made


def test_a_server_that_is_not_there_is_named_again_and_again_and_so_is_its_return(own, caplog, monkeypatch):
    monkeypatch.setattr(registration, "_WARN_EVERY", 1.0)
    own.kill()
    waiting = registered(own.endpoint, "m")
    missing = f"no KVKeep server at {own.endpoint}"
    eventually(lambda: sum(missing in message for message in caplog.messages) >= 2)
    assert all(r.levelno == logging.WARNING for r in caplog.records)
    own.start()
    waiting.join(30)
    assert f"kvkeep --endpoint {own.endpoint} status" in caplog.messages[-1]


def test_one_process_of_an_engine_speaks(server, caplog):
    registered(server.endpoint, uuid.uuid4().hex, speaks=False).join(30)
    registered(server.endpoint, uuid.uuid4().hex, again=True).join(30)
    assert caplog.messages == []


def test_other_weights_leave_the_others_their_cache_until_they_are_made_the_current_ones(server, caplog):
    name = uuid.uuid4().hex
    registered(server.endpoint, name).join(30)
    canary = registered(server.endpoint, name, "other weights")
    eventually(lambda: any('"update_weights"' in message for message in caplog.messages))
    canary.stop()
    old = kvkeep.Client(server.endpoint).namespace(name, layout(), "weights")
    assert old.ready(30)
    registered(server.endpoint, name, "other weights", update_weights=True).join(30)
    with pytest.raises(kvkeep.Error, match="stale_weights"):
        kvkeep.Client(server.endpoint).namespace(name, layout(), "weights").ready(30)
