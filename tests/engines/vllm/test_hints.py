"""Hints that a client gives through the connector for vLLM. No engine runs, see connector_pair.py."""

import pytest
from connector_pair import ConnectorPair, request_of
from harness import Server, wait_until

BLOCKS, TOKENS = 12, 16


def conversation(number: int, hints: dict | None = None):
    keys = [bytes([number, index]) * 16 for index in range(BLOCKS)]
    return request_of(f"request {number}", BLOCKS * TOKENS + 1, keys, hints)


@pytest.mark.parametrize("how", ["no hint", "in the request", "after the answer"])
def test_the_blocks_of_a_session_that_has_ended_are_evicted_first(folder, how):
    server = Server(folder / how.replace(" ", "-"), dram="64MiB", nvme="off").start()
    pair = ConnectorPair(server.endpoint, part_bytes=1 << 20, tokens_per_block=TOKENS, max_blocks=BLOCKS)
    try:
        hints = {"session": "agent-2"} | ({"finished": True} if how == "in the request" else {})
        assert [pair.serve(conversation(1, {"session": "agent-1"})), pair.serve(conversation(2, hints))] == [0, 0]
        if how == "after the answer":
            assert server.ctl("session", "hint", "agent-2", "--finished")["blocks"] == BLOCKS
        for number in (3, 4, 5):
            assert pair.serve(conversation(number)) == 0
        # The server has memory for less than 64 blocks. Without a hint, the oldest conversation is evicted.
        wait_until(lambda: server.total("kvkeep_evicted_parts_total") > 0, 10, "the server evicts in the background")
        evicted, kept = (1, 2) if how == "no hint" else (2, 1)
        assert pair.serve(conversation(kept)) == BLOCKS * TOKENS
        assert pair.serve(conversation(evicted)) < BLOCKS * TOKENS
    finally:
        pair.close()
        server.close()


def test_a_wrong_hint_is_ignored(folder):
    server = Server(folder / "wrong", dram="64MiB", nvme="off").start()
    pair = ConnectorPair(server.endpoint, part_bytes=1 << 20, tokens_per_block=TOKENS, max_blocks=BLOCKS)
    try:
        for hints in ({"due_in_s": "soon", "kind": "poem"}, ["finished"], None):
            cached = pair.serve(conversation(1, hints))
        assert cached == BLOCKS * TOKENS
    finally:
        pair.close()
        server.close()
