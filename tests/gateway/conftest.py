"""The tests of a module share `server` and `gateway`, which is in front of the scripted `engine`."""

import pytest
from databases import Postgres, Sqlite
from llama_stack import PATIENT, Stack
from programs import Gateway, LlamaServer, Server
from raw_http import RecordingEngine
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


@pytest.fixture(scope="session")
def postgres():
    with Postgres() as postgres:
        yield postgres


@pytest.fixture(scope="module", params=["sqlite", "postgres"])
def new_database(request, tmp_path_factory):
    if request.param == "postgres":
        return request.getfixturevalue("postgres").new_database
    return lambda: Sqlite(tmp_path_factory.mktemp("sqlite"))


@pytest.fixture(scope="module")
def database(new_database):
    return new_database()


@pytest.fixture(scope="module")
def database_gateway(shared_engine, server, database):
    with Gateway(shared_engine.url, server.endpoint, *database.flags) as gateway:
        yield gateway


@pytest.fixture
def api(database_gateway, engine):
    """The client of a gateway with a database."""
    with database_gateway.client() as client:
        yield client


@pytest.fixture
def recorder():
    with RecordingEngine() as engine:
        yield engine


@pytest.fixture
def proxy(recorder, server):
    """A gateway in front of the `recorder`."""
    with Gateway(recorder.url, server.endpoint) as gateway:
        yield gateway
