"""KVKeep below vLLM's host tier, and the connector next to it."""

from unittest import mock

import pytest
from changes.in_vllm import ask, settle
from changes.ways_of_vllm import tier as tier_at
from conftest import NEW_TOKENS, PROMPTS
from harness import BLOCK, Engine, connector, prompt
from quick_engine import QuickEngine

LENGTH = PROMPTS[14]


def offloading(server, host_bytes: int = 256 << 20, **tier) -> dict:
    below = {"type": "KVKeepTier", "module_path": "kvkeep.connectors.vllm_tier", "endpoint": server.endpoint} | tier
    return {
        "kv_connector": "OffloadingConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {
            "spec_name": "CpuOffloadingSpec",
            "spec_module_path": "cpu_offload",
            "cpu_bytes_to_use": host_bytes,
            "secondary_tiers": [below] if server else [],
        },
    }


def test_an_engine_that_was_killed_finds_its_blocks_below_the_host_tier(server, folder, plain):
    first = Engine("small", offloading(server), log=folder / "first.log").start()
    try:
        for seed in (14, 15):
            found = first.generate(prompt(seed, LENGTH), NEW_TOKENS)
            assert (found["cached"], found["tokens"]) == (0, plain.tokens("small", seed))
        # vLLM passes stores on with the next requests.
        first.generate(prompt(90, 8), 4)
        server.wait_quiet()
        assert server.status()["blocks"] >= 2 * (LENGTH // BLOCK)
    finally:
        first.kill()
    second = Engine("small", offloading(server), log=folder / "second.log").start()
    try:
        for seed in (14, 15):
            found = second.generate(prompt(seed, LENGTH), NEW_TOKENS)
            assert found["tokens"] == plain.tokens("small", seed)
            assert found["cached"] >= (LENGTH - 1) // BLOCK * BLOCK
        server.kill()
        for seed in (14, 16):
            second.reset(connector=True)
            assert second.generate(prompt(seed, LENGTH), NEW_TOKENS)["tokens"] == plain.tokens("small", seed)
        server.start()
    finally:
        second.close()


def test_two_connectors_work_together(server, folder, plain):
    """KVKeep next to vLLM's host tier: the first one that has a prompt loads it, and both save."""
    both = {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {
            "connectors": [
                connector(server.endpoint, namespace="two connectors"),
                offloading(server, namespace="two connectors, the tier"),
            ]
        },
    }
    engine = Engine("small", both, log=folder / "both.log").start()
    try:
        engine.warm_up()
        loads = engine.kvkeep("loads")
        for seed in (15, 16):
            expected = plain.tokens("small", seed)
            first = engine.generate(prompt(seed, LENGTH), NEW_TOKENS)
            assert (first["cached"], first["tokens"]) == (0, expected)
            engine.generate(prompt(91, 8), 4)
            server.wait_quiet()
            engine.reset()
            again = engine.generate(prompt(seed, LENGTH), NEW_TOKENS)
            assert (again["cached"], again["tokens"]) == ((LENGTH - 1) // BLOCK * BLOCK, expected)
        assert engine.kvkeep("loads") - loads == 2
        # After a reset, KVKeep does not load old blocks. The other connector still has the prompts, or vLLM computes them.
        engine.reset(connector=True)
        for seed in (15, 16):
            assert engine.generate(prompt(seed, LENGTH), NEW_TOKENS)["tokens"] == plain.tokens("small", seed)
        assert engine.kvkeep("errors") == 0
    finally:
        engine.close()


def test_prompts_that_end_with_a_block_are_continued_as_from_the_host_tier(server, folder):
    """vLLM loads every token of such a prompt and computes the last one again, with other rounding than in a whole prompt. So a random model can generate
    another token. The result must be the same as with vLLM's own host tier."""
    seeds, length = range(1, 9), 32 * BLOCK
    alone = offloading(server)
    alone["kv_connector_extra_config"]["secondary_tiers"] = []

    def said(configuration: dict, name: str, kill: bool) -> list[list[int]]:
        engine = Engine("small", configuration, log=folder / name).start()
        try:
            tokens = [engine.generate(prompt(seed, length), NEW_TOKENS) for seed in seeds]
            engine.generate(prompt(92, 8), 4)
            if not kill:
                engine.reset()
                tokens = [engine.generate(prompt(seed, length), NEW_TOKENS) for seed in seeds]
                assert all(found["cached"] >= length - 1 for found in tokens)
            return [found["tokens"] for found in tokens]
        finally:
            if kill:
                server.wait_quiet()
                engine.kill()
            else:
                engine.close()

    from_host = said(alone, "host.log", kill=False)
    below = offloading(server, namespace="prompts that end with a block")
    said(below, "below-first.log", kill=True)
    engine = Engine("small", below, log=folder / "below.log").start()
    try:
        for seed, expected in zip(seeds, from_host, strict=True):
            found = engine.generate(prompt(seed, length), NEW_TOKENS)
            assert found["cached"] >= length - 1
            assert found["tokens"] == expected
    finally:
        engine.close()


def limits_of_transfers(llm):
    import kvkeep

    settle(llm)
    with mock.patch.object(kvkeep, "Call", wraps=kvkeep.Call) as spy:
        ask(llm, 1)
        settle(llm)
    transfers = [call.kwargs for call in spy.call_args_list if "label" in call.kwargs]
    return {(each["deadline"], each.get("sliding_deadline", False)) for each in transfers}


@pytest.mark.parametrize("options", [{}, {"max_transfer_seconds": 10.0}], ids=["default", "set"])
def test_only_the_default_time_limit_follows_progress(server, folder, options):
    with QuickEngine(folder / "limits.log", tier_at(server.endpoint, namespace=f"limits {len(options)}", **options)) as engine:
        assert engine.call(limits_of_transfers) == {(10.0, not options)}
