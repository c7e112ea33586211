"""Calls that do not simply continue a restored cache are right, and keep their hit, or they are refused."""

import copy
import gc
import io
import weakref

import pytest
import torch
from harness import Server
from kvkeep.connectors.transformers import PrefixStore, Unsupported
from transformers_alone import engine, models

IDS = list(models.TEXT[10:45]) + list(models.TEXT[10:15])
HIT = 32
PROMPT = torch.tensor([IDS])
PATIENT = {"block_tokens": 8, "deadline": 120, "liveness_timeout": 120}


@pytest.fixture(scope="module")
def server(folder):
    server = Server(folder / "kvkeep", dram="128MiB", nvme="off").start()
    yield server
    server.close()


@pytest.fixture
def stored(server, request):
    """Returns an engine, and a store that holds a prompt."""
    stores = []

    def make(kind="rope", ids=IDS):
        kept = engine.Engine(kind)
        stores.append(store := PrefixStore(kept.model, server.endpoint, salt=request.node.name, **PATIENT))
        assert store.namespace.ready(120)
        assert store.save(ids, kept.cache_of(ids, 0), inputs=models.processed(kind, torch.tensor([ids]), 0)) == 40
        return kept, store

    with torch.no_grad():
        yield make
    for store in stores:
        store.close()


def spared(kept, cache, kind="generate", ids=IDS, **options):
    """Checks the outcome against the call without a cache, and returns how many tokens the cache has spared."""
    call = engine.Call(kind, [ids], {"input_ids": torch.tensor([ids])}, options)
    got = kept.run(call, cache)
    cold = kept.run(call)
    assert (got.error, cold.error) == (None, None) and got.agrees_with(cold)
    return cold.computed - got.computed


@pytest.mark.parametrize("kind", ["rope", "alibi", "lora"])
@pytest.mark.parametrize(
    "name", ["prompt_lookup_num_tokens", "assistant_model", "prefill_chunk_size", "use_cache", "num_beams"]
)
def test_an_option_of_generate_keeps_the_hit(stored, kind, name):
    kept, store = stored(kind)
    cache, _ = store.restore(IDS)
    value = {"assistant_model": models.assistant(kind), "use_cache": False}.get(name, 3)
    assert spared(kept, cache, **{name: value}) >= HIT
    assert store.save(IDS, cache) == len(IDS)


def test_a_call_that_must_run_without_the_cache_still_returns_it(stored):
    kept, store = stored()
    options = {"use_cache": False, "position_ids": PROMPT, "max_new_tokens": 3, "return_dict_in_generate": True}
    out = kept.model.generate(PROMPT, past_key_values=store.restore(IDS)[0], **options)
    assert torch.equal(out.sequences, kept.model.generate(PROMPT, **options).sequences)
    assert store.save(out.sequences, out.past_key_values) == 0


def test_a_cache_serves_further_prompts_as_far_as_they_agree(stored):
    kept, store = stored()
    cache, _ = store.restore(IDS)
    assert [spared(kept, cache, ids=ids) for ids in (IDS, IDS, IDS[:20] + IDS, IDS[1:])] == [HIT, 39, 20, 0]
    assert store.save(IDS[::-1], cache) == 0


@pytest.mark.parametrize("how", ["closed", "compiled"])
def test_assisted_generation_is_right_without_hooks(stored, how):
    kept, store = stored()
    cache, _ = store.restore(IDS)
    model = kept.model
    expected = model.generate(PROMPT, max_new_tokens=1)
    store.close() if how == "closed" else model.compile(backend="eager")
    out = model.generate(PROMPT, past_key_values=cache, max_new_tokens=1, prompt_lookup_num_tokens=3)
    assert torch.equal(out, expected) and cache.get_seq_length() == len(IDS)


@pytest.mark.parametrize("how", ["closed", "copied", "configuration", "compiled", "compiled in place"])
def test_a_pass_over_the_whole_prompt_is_right_without_hooks(stored, server, how):
    kept, store = stored()
    model = kept.model
    (cache, tokens) = store.restore(IDS)
    expected = kept.model(PROMPT).logits[:, -1:]
    if how == "closed":
        store.close()
    elif how == "copied":
        model = copy.deepcopy(model)
    elif how == "configuration":
        model = models.build("rope")
        with PrefixStore(model.config, server.endpoint, weights_id="rope", dtype=model.dtype, **PATIENT) as other:
            assert other.namespace.ready(120) and other.save(IDS, cache)
            cache, tokens = other.restore(IDS)
    elif how == "compiled":
        model = torch.compile(models.build("rope"), backend="eager", fullgraph=True)
    else:
        (model := models.build("rope")).compile(backend="eager", fullgraph=True)
    assert tokens == HIT and engine.is_close(model(PROMPT, past_key_values=cache, logits_to_keep=1).logits, expected)


def test_a_function_that_continues_a_cache_compiles_to_one_graph(stored):
    model = models.build("rope")
    (cache, _) = stored()[1].restore(IDS)
    rest = torch.compile(lambda: model(PROMPT[:, HIT:], past_key_values=cache).logits, backend="eager", fullgraph=True)
    assert engine.is_close(rest(), model(PROMPT).logits[:, HIT:])


def test_the_wrappers_leave_other_models_and_caches_alone(stored):
    stored()
    model = models.build("window")
    unwrapped = type(model).generate.__wrapped__
    assert torch.equal(model.generate(PROMPT, max_new_tokens=3), unwrapped(model, PROMPT, max_new_tokens=3))
    first = model(PROMPT)
    assert model(PROMPT, past_key_values=first.past_key_values).past_key_values.get_seq_length() == 2 * len(IDS)
    exported = torch.export.export(model, (PROMPT,), {"use_cache": False}, strict=True).module()
    assert engine.is_close(exported(PROMPT, use_cache=False).logits, first.logits)


def test_the_wrappers_keep_no_model_alive(stored):
    model = models.build("m-rope")
    model.generate(PROMPT, past_key_values=stored("m-rope")[1].restore(IDS)[0], max_new_tokens=1)
    alive = weakref.ref(model.base_model)
    del model
    gc.collect()
    assert alive() is None


def test_a_model_with_latent_attention_runs_without_hits(server):
    model = models.build("latent attention")
    with PrefixStore(model, server.endpoint, **PATIENT) as store:
        cache, tokens = store.restore(IDS)
        out = model.generate(PROMPT, past_key_values=cache, max_new_tokens=3)
        assert tokens == 0 and torch.equal(out, model.generate(PROMPT, max_new_tokens=3))
        with pytest.raises(Unsupported):
            store.save(out, cache)


def test_a_generated_token_that_equals_the_first_one_continues_the_cache(stored):
    kept, store = stored()
    cache = store.restore(IDS)[0]
    ids = torch.tensor([IDS[: HIT + 1] + IDS[:1]])
    kept.model(ids[:, HIT:-1], past_key_values=cache)
    assert engine.is_close(kept.model(ids[:, -1:], past_key_values=cache).logits, kept.model(ids).logits[:, -1:])


def test_a_cache_remembers_its_tokens_in_a_file(stored):
    kept, store = stored()
    torch.save(store.restore(IDS)[0], file := io.BytesIO())
    assert spared(kept, torch.load(io.BytesIO(file.getvalue()), weights_only=False), prompt_lookup_num_tokens=3) == HIT


def test_a_pass_over_the_whole_prompt_computes_the_logits_that_it_returns(stored):
    kept, store = stored()
    assert [spared(kept, store.restore(IDS)[0], "forward all", logits_to_keep=n) for n in (0, 1, 12)] == [0, HIT, 28]


def test_an_ambiguous_pass_is_refused_until_a_mask_explains_it(stored):
    kept, store = stored()
    cache, _ = store.restore(IDS)
    with pytest.raises(Unsupported, match="must also cover the 32 cached tokens"):
        kept.model(PROMPT[:, HIT:], attention_mask=torch.ones(1, 8), past_key_values=cache)
    kept.model(PROMPT[:, HIT:], past_key_values=cache)
    with pytest.raises(Unsupported, match="begins with the 40 tokens"):
        kept.model(PROMPT, past_key_values=cache)
    for whole in (PROMPT, PROMPT.repeat(1, 2)):
        logits = kept.model(PROMPT, attention_mask=torch.ones_like(whole), past_key_values=cache).logits
        assert engine.is_close(logits, kept.model(whole).logits[:, -len(IDS) :])


@pytest.mark.parametrize("ending", [[], [IDS[35] + 1] * 9])
def test_a_pass_over_an_edited_prompt_is_refused_until_a_mask_explains_it(stored, ending):
    kept, store = stored()
    cache = store.restore(IDS)[0]
    edited = torch.tensor([IDS[:35] + ending])
    kept.model(PROMPT[:, HIT:], past_key_values=cache)
    with pytest.raises(Unsupported, match="begins with the 35 tokens"):
        kept.model(edited, past_key_values=cache)
    logits = kept.model(edited, attention_mask=torch.ones_like(edited), past_key_values=cache).logits
    assert engine.is_close(logits, kept.model(edited).logits)


def test_an_interrupted_pass_can_be_repeated(stored):
    kept, store = stored()
    cache = store.restore(IDS)[0]
    call = engine.Call("forward the rest", [IDS], {"input_ids": PROMPT}, {})
    assert isinstance(kept.run(call, cache, HIT, cancel=1).error, engine.Cancelled)
    assert kept.run(call, cache, HIT).agrees_with(kept.run(call))


@pytest.mark.parametrize("options", [{}, {"num_beams": 2}, {"prefill_chunk_size": 3}, {"prompt_lookup_num_tokens": 3}])
def test_generate_continues_with_only_the_new_tokens_and_a_whole_mask(stored, options):
    kept, store = stored()
    options = options | {"attention_mask": torch.ones_like(PROMPT), "max_new_tokens": 6}
    out = kept.model.generate(PROMPT[:, HIT:], past_key_values=store.restore(IDS)[0], **options)
    assert torch.equal(out, kept.model.generate(PROMPT, **options)[:, HIT:])


def test_cached_placeholders_are_not_computed_again_without_their_image(stored):
    ids = IDS[:3] + [models.IMAGE] * models.IMAGE_TOKENS + IDS[7:]
    kept, store = stored("images", ids)
    inputs = models.processed("images", torch.tensor([ids]), 0)
    cache, tokens = store.restore(ids, inputs=inputs)
    with pytest.raises(Unsupported, match="without remaining_inputs"):
        kept.model(**store.remaining_inputs(inputs, tokens), past_key_values=cache)
    assert engine.is_close(kept.model(**inputs, past_key_values=cache).logits, kept.model(**inputs).logits)


@pytest.mark.parametrize(
    ("kind", "options"),
    [("inner decoder", {"position_ids": PROMPT}), ("multi-query", {"output_attentions": True})],
    ids=["opt", "falcon"],
)
def test_an_irregular_cache_of_the_model_itself_is_not_saved(stored, kind, options):
    kept, store = stored(kind)
    assert store.save(IDS[::-1], kept.model(PROMPT.flip(1), **options).past_key_values) == 0
