"""The tests of a module share `server` and `gateway`, which is in front of the scripted `engine`."""

import pytest
from llama_stack import PATIENT, Stack
from programs import Gateway, LlamaServer, Server
from scripted_engine import ScriptedEngine

# Benchmarks keep the defaults.
Stack.patience = PATIENT
# These only save work at the engine's start, and threads that spin.
LlamaServer.economy = {"LLAMA_ARG_FIT": "off", "MKL_NUM_THREADS": 1, "OMP_NUM_THREADS": 1, "OMP_WAIT_POLICY": "passive"}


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
