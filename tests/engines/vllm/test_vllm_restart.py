"""The test that every run of CI makes with a real engine."""

from changes.in_vllm import LENGTH, ask, counters, settle
from harness import BLOCK, connector
from quick_engine import QuickEngine

PATIENT = {"prefill_us_per_token": 100_000, "max_lookup_seconds": 30}
"""On a busy machine, too, every hit is loaded."""
SEEDS = (1, 2, 3)


def ask_all(llm):
    """Returns the number of cached tokens and the generated tokens of each prompt."""
    settle(llm)
    return [ask(llm, seed) for seed in SEEDS]


def test_after_a_restart_of_engine_and_server_vllm_answers_as_it_does_alone_from_its_own_cache(folder, server):
    with QuickEngine(folder / "alone.log") as alone:
        computed = alone.call(ask_all)
        from_own_cache = alone.call(ask_all)
    assert [cached for cached, _ in computed] == [0] * len(SEEDS)
    assert [cached for cached, _ in from_own_cache] == [LENGTH // BLOCK * BLOCK] * len(SEEDS)
    assert len({tuple(tokens) for _, tokens in computed}) == len(SEEDS), "the answers must depend on the prompts"

    transfer = connector(server.endpoint, **PATIENT)
    with QuickEngine(folder / "before.log", transfer) as engine:
        assert engine.call(ask_all) == computed
        engine.call(settle)
        server.wait_quiet()
    server.kill()
    server.start()

    with QuickEngine(folder / "after.log", transfer) as engine:
        assert engine.call(ask_all) == from_own_cache
        found = engine.call(counters)
    assert found["load_blocks"] == len(SEEDS) * (LENGTH // BLOCK)
    assert not found.get("errors")
