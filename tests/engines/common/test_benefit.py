"""`kvkeepctl status` knows what a hit has saved, with every connector, after both the engine and the server were killed."""

import functools

import pytest
import quick_sglang
from changes import Bench, in_vllm, ways_of_vllm, with_lmcache, with_sglang
from harness import Server, wait_until
from kvkeep.connectors.transformers import PrefixStore
from test_transformers import model_of, prompt, run

HIT = 512
"""The whole blocks of a prompt of 530 tokens."""


@pytest.fixture
def bench(tmp_path, folder):
    server = Server(tmp_path / "kvkeep", dram="256MiB", nvme="256MiB").start()
    yield Bench(server, tmp_path, folder)
    server.close()


def benefit(server, loaded):
    """The server counts a load after its last reply."""
    wait_until(lambda: server.status()["benefit"]["loaded_tokens"] >= loaded, 10, "the load is counted")
    return server.status()["benefit"]


def ask_vllm(way, bench):
    with way.engine(bench) as engine:
        cached, _ = engine.call(in_vllm.ask)
        way.flush(bench, engine)
        return cached


def ask_sglang(bench):
    with with_sglang.engine(bench, tp_size=2) as engine:
        return engine.call(quick_sglang.ask)[0]


def ask_transformers(bench, tokens=530, **options):
    model = model_of()
    ids = prompt(1, tokens)
    with PrefixStore(model, bench.server.endpoint, liveness_timeout="5s", **options) as store:
        cache, cached = store.restore(ids)
        assert store.save(ids, run(model, ids[:, cached:], cache)[1]) == tokens // 64 * 64
        return cached


ASK = {
    "connector": functools.partial(ask_vllm, ways_of_vllm.CONNECTOR),
    "tier": functools.partial(ask_vllm, ways_of_vllm.TIER),
    "lmcache": functools.partial(ask_vllm, with_lmcache.WAY),
    "sglang": ask_sglang,
    "transformers": ask_transformers,
}


@pytest.mark.parametrize("way", ASK)
def test_the_first_hit_after_a_restart_counts_once_and_has_a_time(bench, way):
    server = bench.server
    assert ASK[way](bench) == 0
    server.wait_quiet()
    wait_until((server.folder / "compute-times").exists, 10, "the time is stored")
    server.lose_power()
    server.start()
    assert ASK[way](bench) == HIT
    wait_until(lambda: server.status()["benefit"]["found_tokens"], 10, "the hit is counted")
    found = benefit(server, HIT)
    assert [found[name] for name in ("found_tokens", "loaded_tokens", "timed_tokens")] == [HIT] * 3, found
    assert found["avoided_compute_ms"] > 0 and found["timing_advice"] is None


def test_a_store_that_has_measured_nothing_names_its_option_and_its_saves_do_not_count(bench):
    assert [ask_transformers(bench, 130) for _ in range(2)] == [0, 128]
    found = benefit(bench.server, 128)
    assert [found[name] for name in ("lookups", "lookup_tokens", "found_tokens", "saved_ms")] == [2, 256, 128, None]
    assert found["timing_advice"].endswith("prefill_us_per_token to PrefixStore")
    assert ask_transformers(bench, 130, prefill_us_per_token="2ms") == 128
    assert benefit(bench.server, 256)["avoided_compute_ms"] == 256


def test_the_comparison_before_a_save_is_no_load(bench):
    model = model_of()
    ids = prompt(1, 130)
    cache = run(model, ids, None)[1]
    # Without a model there is no probe, so the second save fetches a stored block to compare it.
    with PrefixStore(
        model.config, bench.server.endpoint, weights_id="w", dtype=model.dtype, liveness_timeout=5
    ) as store:
        assert [store.save(ids, cache), store.save(ids, cache), store.restore(ids)[1]] == [128] * 3
    assert benefit(bench.server, 128)["loaded_tokens"] == 128
    assert bench.server.status()["counters"]["kvkeep_get_dram_parts_total"] == 3
