"""An outage of the server in the first turn does not hide the conversation from another vLLM."""

import pytest
from changes.in_vllm import ask, settle
from harness import BLOCK, Server, connector
from outages import DISTURBED, TURNS, UNDISTURBED, answer_without_saving, check_second_engine, outage, talk
from quick_engine import QuickEngine
from testbed.waiting import eventually


@pytest.fixture
def server(tmp_path):
    server = Server(tmp_path / "kvkeep", dram="256MiB", nvme="1GiB").start()
    yield server
    server.close()


def is_connected(llm):
    settle(llm)
    return llm.llm_engine.engine_core.engine_core.scheduler.connector._side._binding.is_ready


def test_a_second_engine_finds_a_conversation_that_began_in_an_outage(server, folder):
    transfer = connector(server.endpoint, max_lookup_seconds=60, always_load=True)
    with QuickEngine(folder / "first.log", transfer) as first:

        def connected():
            return first.call(is_connected)

        eventually(connected, 60)
        stored = talk(server, first, ask, UNDISTURBED, TURNS, BLOCK, connected)
        with outage(server):
            first.call(ask, DISTURBED, length=TURNS[0])
            first.call(settle)
        eventually(connected, 60)
        talk(server, first, ask, DISTURBED, TURNS[1:], BLOCK, connected, stored)
        answer = answer_without_saving(server, first, ask)
    with QuickEngine(folder / "second.log", transfer) as second:
        eventually(lambda: second.call(is_connected), 60)
        check_second_engine(second, ask, BLOCK, answer)
