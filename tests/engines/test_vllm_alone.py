"""vLLM with the connector answers random sequences like vLLM alone. `KVKEEP_ROUNDS=200` runs every kind of model."""

import functools

import pytest
from harness import connector, prompt
from testbed import seeds, sequences
from vllm_alone import generator, in_engine, kinds, options, rules
from vllm_alone.pair import Pair


@pytest.fixture(scope="module")
def pair(folder, server):
    pair = Pair(folder, server)
    yield pair
    pair.close()
    print(f"\n{dict(pair.totals)}")
    assert pair.totals["ended vLLM alone"] <= pair.totals["sequences"] / 20
    assert pair.totals["sequences"] < 10 or pair.totals["longer hits"] > pair.totals["sequences"]


@pytest.mark.parametrize("seed", seeds(16))
def test_a_random_sequence_is_answered_as_by_vllm_alone(pair, seed):
    kind, settings = generator.engine_of(seed)
    steps = generator.steps_of(seed, kinds.KINDS[kind][1] | dict(settings))
    sequences.check(seed, settings, steps, functools.partial(pair.run, seed, kind))


@pytest.mark.parametrize("kind", ["window", "gated delta"])
def test_the_rules_notice_a_wrong_kv_cache(folder, server, kind):
    requests = [[{"tokens": prompt(seed, 400), "params": {"max_tokens": 4}}] for seed in (1, 2)]
    with kinds.start(kind, folder, connector(server.endpoint, **in_engine.PATIENT)) as engine:
        right, _ = (engine.call(in_engine.serve, each)[0][0][0] for each in requests)
        engine.call(in_engine.control, "reset_prefix_cache", {})
        engine.call(in_engine.load_too_little)
        wrong = engine.call(in_engine.serve, requests[0])[0][0][0]
    with pytest.raises(sequences.Violation, match="same logprobs"):
        rules.same_output(wrong, right, max(rules.ROUNDING.values()), is_cut=False)


def test_blocks_that_got_the_adapter_of_another_request_are_not_stored(folder, server):
    plain = {"tokens": prompt(1, 200), "params": {"max_tokens": 4}}
    with kinds.start("adapters", folder, connector(server.endpoint, **in_engine.PATIENT)) as engine:
        adapted = plain | {"lora_request": 1}
        engine.call(in_engine.serve, [adapted])
        engine.call(in_engine.serve, [adapted, plain])
        engine.call(in_engine.control, "reset_prefix_cache", {})
        assert [engine.call(in_engine.serve, [each])[0][0][0].cached for each in (plain, adapted)] == [0, 192]


def test_saves_end_although_vllm_finishes_no_step_of_a_pooling_model_with_speculation(folder, server):
    transfer, (speculation,) = connector(server.endpoint, **in_engine.PATIENT), options.ENGINE["speculative_config"]
    with kinds.start(
        "token_embed", folder, transfer, speculative_config=speculation, skip_tokenizer_init=False
    ) as engine:
        assert engine.call(in_engine.counters)["save_blocks"] > 0


def test_every_argument_option_and_kind_of_request_is_classified(folder):
    with kinds.start("full", folder) as engine:
        lists = engine.call(in_engine.lists)
    ours = {name: {*drawn, *" ".join(options.LEFT_OUT[name].values()).split()} for name, drawn in options.DRAWN.items()}
    assert not (differing := {name: lists[name] ^ ours[name] for name in lists if lists[name] != ours[name]}), differing
