"""Each way to connect, with an installed engine that is changed as a future release could be."""

import functools
import importlib

import chunks
import pytest
import quick_sglang
import torch
from changes.future_release import change
from changes.in_vllm import ask, settle
from changes.ways_of_vllm import tier
from changes.with_lmcache import OURS
from harness import BLOCK, MODELS, connector, prompt
from kvkeep.connectors import guard, versions
from quick_engine import QuickEngine

WITHOUT_CACHE = "this engine runs without external cache"
LENGTH = 2 * BLOCK + 5
SHORT = {"max_model_len": 4 * BLOCK, "max_num_batched_tokens": 4 * BLOCK}


def says_why(log, what):
    name = what.replace(":", ".").rpartition(".")[2]
    return any(WITHOUT_CACHE in line and "99.0.0" in line and name in line for line in log.splitlines())


def answer_of_vllm(log, transfer, what=None, **settings):
    with QuickEngine(log, transfer, before=functools.partial(change, "vllm", what), **SHORT, **settings) as engine:
        engine.call(settle)
        answer = engine.call(ask, length=LENGTH)
        engine.call(settle)
    return answer


@pytest.fixture(scope="module")
def computed(folder):
    return answer_of_vllm(folder / "alone.log", None)


@pytest.mark.parametrize(
    ("way", "what"),
    [
        (connector, "-vllm.v1.core.kv_cache_utils:maybe_convert_block_hash"),
        (connector, "-vllm.v1.engine.core:EngineCore.remove_lora"),
        (connector, "+vllm.distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1.prefetch"),
        (tier, "-vllm.v1.kv_offload.tiering.async_lookup:AsyncLookupManager"),
        (tier, "-vllm.v1.engine.core:EngineCore.remove_lora"),
    ],
)
def test_vllm_answers_without_the_cache_and_says_why(server, tmp_path, computed, way, what):
    assert answer_of_vllm(tmp_path / "log", way(server.endpoint), what) == computed
    log = (tmp_path / "log").read_text()
    assert says_why(log, what)
    assert "kvkeep/connectors" not in log, "a traceback passes through KVKeep"


def test_the_connector_hits_although_something_of_the_tier_is_gone(server, tmp_path, computed):
    transfer = connector(server.endpoint, namespace="hits", prefill_us_per_token=100_000, max_lookup_seconds=30)
    for cached in (0, 2 * BLOCK):
        answer = answer_of_vllm(tmp_path / "log", transfer, "-vllm.v1.kv_offload.tiering.base:JobResult")
        assert answer == (cached, computed[1])
        server.wait_quiet()
    log = (tmp_path / "log").read_text()
    assert "vllm 99.0.0 was not tested" in log and WITHOUT_CACHE not in log


def test_the_newest_vllm_answers_although_lmcaches_connector_does_not_fit_it(tmp_path, computed):
    newest = versions.TESTED["vllm"][-1]
    with QuickEngine(tmp_path / "log", OURS | {"kv_role": "kv_both"}, release=newest, **SHORT) as engine:
        assert engine.call(ask, length=LENGTH) == computed
    assert f"{WITHOUT_CACHE}: kvkeep's lmcache connector does not support" in engine.log.read_text()


def test_sglang_answers_without_the_cache_and_says_why(server, tmp_path):
    with quick_sglang.QuickSGLang(tmp_path / "alone") as engine:
        expected = engine.call(quick_sglang.ask)
    for what in (
        "-sglang.srt.mem_cache.hicache_storage:HiCacheStorageExtraInfo",
        "+sglang.srt.mem_cache.hicache_storage:HiCacheStorage.prefetch",
    ):
        before = functools.partial(change, "sglang", what)
        with quick_sglang.QuickSGLang(tmp_path / "log", server.endpoint, before=before) as engine:
            assert engine.call(quick_sglang.ask) == expected
        log = engine.log.read_text()
        assert says_why(log, what) and "Traceback" not in log, log


@pytest.mark.parametrize(
    "what",
    [
        "-lmcache.v1.distributed.internal_api:L2StoreResult",
        "+lmcache.v1.distributed.l2_adapters.base:L2AdapterInterface.prefetch",
    ],
)
def test_lmcaches_tasks_end_as_misses(server, monkeypatch, caplog, what):
    importlib.import_module("kvkeep.connectors.lmcache")
    monkeypatch.setattr(guard.LMCACHE_ADAPTER.log, "handle", caplog.handler.handle)
    change("lmcache", what, monkeypatch)
    adapter = chunks.create_l2_adapter(chunks.plugin(server.endpoint))
    keys = chunks.object_keys(2)
    objects = [chunks.memory(1), chunks.memory(2)]
    assert not chunks.store(adapter, keys, objects).is_successful()
    assert chunks.lookup(adapter, keys) == chunks.load(adapter, keys, objects) == [False, False]
    assert adapter.get_memory_tags() and adapter.report_status()["is_healthy"]
    adapter.close()
    assert says_why(caplog.text, what)


def test_a_program_for_transformers_computes_its_prompt(server, monkeypatch, caplog):
    from kvkeep.connectors.transformers import SessionNotSaved
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(MODELS / "small")
    ids = torch.tensor([prompt(1, LENGTH)])
    with monkeypatch.context() as patch:
        change("transformers", what := "-transformers.cache_utils:DynamicLayer", patch)
        store = importlib.import_module("kvkeep.connectors.transformers").PrefixStore(model, server.endpoint)
    with store:
        cache, tokens = store.restore(ids)
        assert torch.equal(model(ids[:, tokens:], past_key_values=cache).logits, model(ids).logits)
        assert (cache.get_seq_length(), store.save(ids, cache)) == (LENGTH, 0)
        with pytest.raises(SessionNotSaved, match="DynamicLayer"):
            store.save(ids, cache, session="chat", check=True)
    assert says_why(caplog.text, what)
