"""The tests of a module share `server` and `gateway`, which is in front of the scripted `engine`."""

import pytest
from programs import Gateway, Server
from scripted_engine import ScriptedEngine


@pytest.fixture(scope="module")
def server():
    with Server() as server:
        yield server


@pytest.fixture(scope="module")
def shared_engine():
    with ScriptedEngine() as engine:
        yield engine


@pytest.fixture
def engine(shared_engine):
    shared_engine.reset()
    return shared_engine


@pytest.fixture(scope="module")
def gateway(shared_engine, server):
    with Gateway(shared_engine.url, server.endpoint) as gateway:
        yield gateway


@pytest.fixture
def client(gateway, engine):
    with gateway.client() as client:
        yield client
