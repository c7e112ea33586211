"""A model with a sliding window. It has three KV-cache groups, and two of them need only the end of a prompt."""

import pytest
from conftest import NEW_TOKENS, PROMPTS
from harness import BLOCK, Engine, connector, prompt


@pytest.fixture(scope="module")
def engine(server, folder):
    engine = Engine("window", connector(server.endpoint), log=folder / "engine.log").start()
    engine.warm_up()
    yield engine
    engine.close()


@pytest.mark.parametrize("seed", [1, 11, 12, 13])
def test_a_prompt_is_restored_with_its_window(engine, server, plain, seed):
    length, expected = PROMPTS[seed], plain.tokens("window", seed)
    engine.reset()
    first = engine.generate(prompt(seed, length), NEW_TOKENS)
    assert (first["cached"], first["tokens"]) == (0, expected)
    server.wait_quiet()
    engine.reset()
    loaded = engine.kvkeep("load_bytes")
    again = engine.generate(prompt(seed, length), NEW_TOKENS)
    assert (again["cached"], again["tokens"]) == ((length - 1) // BLOCK * BLOCK, expected)
    # Two of six layers need all tokens. Of the other layers, only the window (256 tokens) was loaded.
    layer = 2 * 64 * 2 * 4  # bytes per token: keys and values, two heads, width 64, four bytes each
    restored = (length - 1) // BLOCK * BLOCK
    window = min(restored, 256 + BLOCK)
    assert engine.kvkeep("load_bytes") - loaded <= layer * (2 * restored + 4 * window)


def test_a_prompt_is_restored_up_to_where_earlier_ones_have_branched(engine, server):
    common = prompt(31, 800)
    for seed in (32, 34):
        engine.reset()
        engine.generate(common + prompt(seed, 100), 1)
        server.wait_quiet()
    other = common + prompt(33, 100)
    engine.reset()
    restored = engine.generate(other, NEW_TOKENS)
    assert restored["cached"] == 800
    engine.reset(connector=True)
    computed = engine.generate(other, NEW_TOKENS)
    assert (computed["cached"], computed["tokens"]) == (0, restored["tokens"])
    assert engine.kvkeep("errors") == 0
