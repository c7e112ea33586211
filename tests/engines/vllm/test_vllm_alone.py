"""vLLM with the connector answers random sequences like vLLM alone. `KVKEEP_ROUNDS=200` runs every kind of model."""

import dataclasses
import functools
import itertools

import other_connectors
import pytest
from changes.in_vllm import settle
from changes.ways_of_vllm import offloading
from harness import connector, prompt
from testbed import seeds, sequences
from vllm_alone import fixed, generator, in_engine, kinds, options, rules
from vllm_alone.pair import Pair


@pytest.fixture(scope="module")
def pair(folder, server):
    pair = Pair(folder, server)
    yield pair
    pair.close()
    print(f"\n{dict(pair.totals)}")
    assert pair.totals["ended vLLM alone"] <= pair.totals["sequences"] / 20
    # Rounding excuses another token, but it rarely causes one.
    assert pair.totals["parted"] <= 2 + pair.totals["same answers"] / 50
    assert pair.totals["sequences"] < 10 or pair.totals["longer hits"] > pair.totals["sequences"]


@pytest.mark.parametrize("seed", seeds(16))
def test_a_random_sequence_is_answered_as_by_vllm_alone(pair, seed):
    kind, settings = generator.engine_of(seed)
    steps = generator.steps_of(seed, kinds.KINDS[kind][1] | dict(settings))
    sequences.check(seed, settings, steps, functools.partial(pair.run, seed, kind))


def _serve(seed, image=None, **limits):
    request = {"follows": (0, 0), "text": (seed, 300), "params": {"extra_args": {"kv_transfer_params": limits}}}
    return "serve", [request | ({"mm_features": image} if image else {})]


def _images(colour):
    namings = itertools.product(options.IMAGE_IDS, options.IMAGE_OPTIONS[:2])
    return [_serve(seed, (colour, *naming)) for seed, naming in enumerate(namings, 1)]


_FORGET = ("control", "reset_prefix_cache", {})
_LIMITED = [_serve(1, max_offload_tokens=100), _FORGET, _serve(1), _serve(1), _FORGET, _serve(1, max_load_tokens=70)]
_CONSUMED = [("restart", "kv_consumer"), _serve(1), _serve(2), _FORGET, _serve(2), _serve(1, kv_load_tiers=[])]
_FAULT = [("fault", {"follows": (0, 0), "text": (3, 300)}, "output", 70), _FORGET, _serve(3)]


@pytest.mark.parametrize(
    ("kind", "steps", "loaded"),
    [
        # Five kinds share the text before the image, and four find their own image again.
        ("images", [*_images("red"), ("restart",), *_images("blue"), *_images("red")], 5 * 32 + 4 * 320),
        ("full", [*_FAULT, *_LIMITED, *_CONSUMED], (64 + 288) + (96 + 64) + 288),
    ],
    ids=["images", "faults, limits and roles"],
)
def test_a_rare_sequence_is_answered_as_by_vllm_alone_and_keeps_its_hits(pair, kind, steps, loaded):
    before = pair.totals["loaded"]
    pair.run(0, kind, [], steps)
    assert pair.totals["loaded"] - before == loaded


@pytest.mark.parametrize("how", [("reset_prefix_cache", {"reset_running_requests": True}), ("sleep", {"level": 2})])
def test_an_engine_that_runs_without_the_cache_can_be_reset_during_a_step(pair, how):
    request = {"follows": (0, 0), "text": (1, 60), "params": {"max_tokens": 8}}
    pair.run(
        0, "full", [("async_scheduling", True), ("enable_prefix_caching", False)], [("interrupt", request, how, 2)]
    )


@pytest.mark.parametrize("is_trusted", [False, True])
def test_the_failures_of_a_second_connector_leave_no_wrong_blocks(pair, is_trusted):
    steps = []
    for number, (is_async, is_together) in enumerate(itertools.product([False, True], repeat=2)):
        request = {"follows": (0, 0), "text": (2 * number + 1, 300), "params": {"max_tokens": 4}}
        order = other_connectors.order("lost", 256, is_async)
        steps.append(("second_load", request, order, None, (2 * number + 2, 70), is_together))
    before = pair.totals["loaded"]
    pair.run(0, "full", [(generator.SECOND_STORE, (True, is_trusted, "recompute"))], steps)
    # Nothing of an asynchronous load has arrived, so those prompts were computed.
    assert pair.totals["loaded"] - before == 2 * 352


@pytest.mark.parametrize(("seed", "skipped"), [(8240129, 160), (8240130, 256)])
def test_a_request_that_forbids_loads_misses_only_the_checkpoint_that_a_load_has_skipped(pair, seed, skipped):
    before = pair.totals["behind skipped checkpoints"]
    pair.run(seed, *fixed.SKIPPED_CHECKPOINT_ENGINE, fixed.SKIPPED_CHECKPOINTS[seed])
    assert pair.totals["behind skipped checkpoints"] - before == skipped


def _host_cache():
    transfer = offloading(None)
    transfer["kv_connector_extra_config"]["secondary_tiers"] = []
    return transfer


def test_a_load_from_vllms_own_host_cache_skips_that_checkpoint_too(folder):
    """If this fails, vLLM lets connectors restore such checkpoints, and `rules.skipped_checkpoint` should go."""
    document = {"tokens": prompt(1, 350)}
    forbidding = {
        "tokens": prompt(1, 350)[:270],
        "params": {"extra_args": {"kv_transfer_params": {"max_load_tokens": 0}}},
    }
    hits = []
    for transfer in (None, _host_cache()):
        with kinds.start("only windows", folder, transfer, prefix_cache_retention_interval=256) as engine:
            engine.call(in_engine.serve, [document])
            engine.call(settle)
            assert engine.call(in_engine.control, "reset_prefix_cache", {})
            hits.append([engine.call(in_engine.serve, [each])[0][0][0].cached for each in (document, forbidding)])
    assert hits == [[0, 256], [320, 0]]


_SMALL_CACHE = {"kv_cache_memory_bytes": 1_250_000, "max_num_active_seqs": 1}
_TWICE = {"n": 2, "temperature": 0.8}


@pytest.mark.parametrize(("is_stored", "displaced"), [(True, 0), (False, 576)])
def test_a_request_misses_the_blocks_that_loads_have_displaced_only_if_they_are_new(pair, is_stored, displaced):
    beginnings = [{"follows": (0, 0), "text": (seed, 100)} for seed in (1, 2)]
    documents = [{"follows": (number, 100), "text": (4 + number, 500)} for number in (0, 1)]
    sampled = {"follows": (0, 0), "text": (3, 600), "params": _TWICE}
    steps = [("serve", beginnings + [sampled] * is_stored), _FORGET, ("serve", [*documents, sampled])]
    before = pair.totals["displaced"]
    pair.run(0, "full", list(_SMALL_CACHE.items()), steps)
    assert pair.totals["displaced"] - before == displaced


def test_loads_from_vllms_own_host_cache_displace_those_blocks_too(folder):
    """If this fails, vLLM keeps the order of requests that load, and `rules.displaced_blocks` should go."""
    documents = [{"tokens": prompt(seed, 600)} for seed in (1, 2)]
    limits = {"extra_args": {"kv_transfer_params": {"max_load_tokens": 0}}}
    sampled = {"tokens": prompt(3, 600), "params": _TWICE | limits}
    hits = []
    for transfer in (None, _host_cache()):
        with kinds.start("full", folder, transfer, max_model_len=generator.MAX_LENGTH, **_SMALL_CACHE) as engine:
            engine.call(in_engine.serve, [{"tokens": each["tokens"][:100]} for each in documents])
            engine.call(settle)
            assert engine.call(in_engine.control, "reset_prefix_cache", {})
            served, _ = engine.call(in_engine.serve, [*documents, sampled])
            hits.append([answer.cached for answers in served for answer in answers])
    assert hits == [[0, 0, 0, 576], [96, 96, 0, 0]]


def test_vllm_alone_repeats_the_values_of_a_preempted_pooling_request(folder):
    """If this fails, `Answer.pooled_twice` should go."""
    preemption = ("reset_prefix_cache", {"reset_running_requests": True})
    request = {"tokens": prompt(1, 193)}
    with kinds.start("token_embed", folder, max_num_batched_tokens=150, skip_tokenizer_init=False) as engine:
        whole = engine.call(in_engine.serve, [request])[0][0][0]
        preempted = engine.call(in_engine.serve, [request], preemption, 1)[0][0][0]
    assert (whole.pooled_twice, preempted.pooled_twice) == (0, 150)
    assert len(preempted.values) * 193 == len(whole.values) * (193 + 150)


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


_LIKELIEST = {token: -token for token in range(1, 6)}


@pytest.mark.parametrize(
    ("rule", "wrong"),
    [
        ("no further failure", {"end": "error"}),
        ("same logprobs", {"logprobs": [_LIKELIEST | {9: -1}]}),
        ("same logprobs", {"logprobs": [_LIKELIEST | {5: float("nan")}]}),
        ("same logprobs", {"logprobs": []}),
        ("same tokens", {"tokens": [2]}),
        ("same tokens", {"end": "abort"}),
        ("same values", {"values": [2.0]}),
        ("same values", {"values": [], "spans": [(3, 4)]}),
        ("true cached tokens", {"reported": 3}),
        ("true cached tokens", {"reported": None}),
        ("no hit on another tenant's prompt", {"spans": [(3, 4)], "reported": 3}),
        ("no shorter hits", {"spans": [(1, 4)], "reported": 1}),
        ("no more tokens computed", {"spans": [(2, 3), (0, 4)]}),
        ("no load beyond a limit", {"loads": [0, 3]}),
        ("no save beyond a limit", {"loads": [2]}),
    ],
)
def test_each_rule_can_fail(rule, wrong):
    alone = in_engine.Answer([5, 6, 7, 8], [(2, 4)], 2, [1], [_LIKELIEST], [1.0], "length")
    kept = dataclasses.replace(alone, **wrong)
    with pytest.raises(sequences.Violation, match=rule):
        rules.same_output(kept, alone, max(rules.ROUNDING.values()), is_cut=False)
        rules.true_cached_tokens([kept])
        rules.own_hit(kept, [[5, 6]])
        rules.no_more_work([(kept, alone)], is_whole=True)
        rules.within_limits(kept, {"max_load_tokens": 2}, [dataclasses.replace(alone, may_store=1)])


def test_what_the_cpu_kernel_for_rope_has_spoiled_does_not_reach_a_right_engine(folder, server):
    tokens = prompt(1, 200)
    transfer = connector(server.endpoint, **in_engine.PATIENT)

    def ask(transfer, **arguments):
        with kinds.start("convolution", folder, transfer, **arguments) as engine:
            answer = engine.call(in_engine.serve, [{"tokens": tokens}])[0][0][0]
            error = rules.distance_of(answer.logprobs[0], engine.call(in_engine.logprobs_of_transformers, tokens))
            return error, engine.call(in_engine.counters)

    alone, _ = ask(None, compilation_config={})
    kept, counters = ask(transfer, compilation_config={})
    assert kept == pytest.approx(alone, abs=1e-3) and alone > 10 * rules.ROUNDING["float32"] and counters["save_blocks"]
    error, counters = ask(transfer)
    assert error < rules.ROUNDING["float32"] and counters["probe_mismatches"] == 1


def test_blocks_that_got_the_adapter_of_another_request_are_not_stored(folder, server):
    plain = {"tokens": prompt(1, 200), "params": {"max_tokens": 4}}
    with kinds.start("adapters", folder, connector(server.endpoint, **in_engine.PATIENT)) as engine:
        adapted = plain | {"lora_request": 1}
        engine.call(in_engine.serve, [adapted])
        engine.call(in_engine.serve, [adapted, plain])
        engine.call(in_engine.control, "reset_prefix_cache", {})
        assert [engine.call(in_engine.serve, [each])[0][0][0].cached for each in (plain, adapted)] == [0, 192]


def test_saves_end_although_vllm_finishes_no_step_of_a_pooling_model_with_speculation(folder, server):
    transfer = connector(server.endpoint, **in_engine.PATIENT)
    (speculation,) = options.ENGINE["speculative_config"]
    with kinds.start(
        "token_embed", folder, transfer, speculative_config=speculation, skip_tokenizer_init=False
    ) as engine:
        assert engine.call(in_engine.counters)["save_blocks"] > 0


def test_every_argument_option_and_kind_of_request_is_classified(folder):
    with kinds.start("full", folder) as engine:
        lists = engine.call(in_engine.lists)
    ours = {name: {*drawn, *" ".join(options.LEFT_OUT[name].values()).split()} for name, drawn in options.DRAWN.items()}
    assert not (differing := {name: lists[name] ^ ours[name] for name in lists if lists[name] != ours[name]}), differing
