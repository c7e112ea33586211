"""vLLM with a KV cache in bf16, which the server compresses."""

import pytest
from conftest import NEW_TOKENS
from harness import BLOCK, Engine, Server, connector, prompt

BLOCKS = 8


@pytest.mark.parametrize("near, least_ratio", [(False, 1.3), (True, 1.7)])
def test_a_prompt_is_restored_from_compressed_blocks(folder, near, least_ratio):
    server = Server(folder / f"kvkeep-{near}").start()
    engine = Engine("small", connector(server.endpoint, near=near), log=folder / "engine.log", dtype="bfloat16")

    def ask() -> dict:
        engine.reset()
        return engine.generate(prompt(1, BLOCKS * BLOCK + 1), NEW_TOKENS)

    try:
        engine.start().warm_up()
        ask()
        server.wait_quiet()
        from_dram = ask()
        stats = server.ctl("codec", "stats")
        assert stats["ratio"] > least_ratio, stats
        assert ("int8g" in [codec["codec"] for codec in stats["codecs"]]) == near
        server.lose_power()
        server.start()
        engine.warm_up()
        from_nvme = ask()
        assert from_nvme["cached"] == from_dram["cached"] == BLOCKS * BLOCK
        assert near or from_nvme["tokens"] == from_dram["tokens"]
    finally:
        engine.close()
        server.close()
