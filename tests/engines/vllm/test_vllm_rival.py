"""The connector for vLLM beside another engine that writes the same blocks. No engine runs, see connector_pair.py."""

from connector_pair import ConnectorPair, request_of
from rival import RivalServer

BLOCKS = 4
TOKENS = 16


def test_blocks_that_another_engine_is_writing_are_stored_all_the_same(tmp_path):
    def request(name):
        return request_of(name, BLOCKS * TOKENS + 1, [bytes([index]) * 32 for index in range(BLOCKS)])

    sizes = {"part_bytes": 1 << 20, "tokens_per_block": TOKENS, "max_blocks": BLOCKS}
    with RivalServer(tmp_path).start() as server:
        pair = ConnectorPair(server.endpoint, **sizes)
        other = ConnectorPair(server.endpoint, **sizes, durability="durable")
        try:
            with server.stuck_in(lambda: other.serve(request("stuck"))):
                assert pair.serve(request("first")) == 0
                assert pair.serve(request("second")) == BLOCKS * TOKENS
        finally:
            pair.close()
            other.close()
