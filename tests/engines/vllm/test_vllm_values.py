"""Passing faults, compressed caches and the ids of images, in each way to connect a real vLLM."""

import functools
import uuid
from pathlib import Path
from types import SimpleNamespace

import pytest
from changes import in_vllm, ways_of_vllm, with_lmcache
from harness import HERE, KVKEEPD, connector, prompt, wait_until
from quick_engine import QuickEngine
from test_suites import run_with_vllm
from vllm_alone import in_engine, kinds, rules

WARNING = "KV cache with NaN or infinity"
WAYS = {"connector": functools.partial(connector, **in_engine.PATIENT), "tier": ways_of_vllm.tier}


@pytest.fixture
def start(folder, server):
    """Starts engines that share a namespace and a log."""
    name = uuid.uuid4().hex

    def start(way, kind, **more):
        arguments = kinds.arguments_of(kind, folder, kv_cache_memory_bytes=16 << 20, **more)
        if way == "lmcache":
            bench = SimpleNamespace(server=server)
            return with_lmcache.engine(bench, folder / name, adapter_params={"namespace": name}, **arguments)
        return QuickEngine(folder / name, WAYS[way](server.endpoint, namespace=name), **arguments)

    return start


def ask(engine, server, seed, **more):
    (answers,), _ = engine.call(in_engine.serve, [{"tokens": prompt(seed, 300), "params": {"max_tokens": 4}} | more])
    engine.call(in_vllm.settle)
    server.wait_quiet()
    return answers[0]


def connect(engine, server):
    """Waits until the engine saves."""
    before = server.status()["blocks"]
    seeds = iter(lambda: uuid.uuid4().int, None)
    wait_until(lambda: ask(engine, server, next(seeds)) and server.status()["blocks"] > before, 60, "a prompt is saved")


@pytest.mark.parametrize(("way", "kind"), [("connector", "gated delta"), ("tier", "full"), ("tier", "gated delta")])
def test_a_restart_cures_a_passing_fault(start, server, way, kind):
    with start(way, kind) as engine:
        connect(engine, server)
        right = ask(engine, server, 1, cache_salt="sound")
        assert WARNING not in engine.log.read_text()
        engine.call(in_engine.spoil_once, "input", 10)
        assert ask(engine, server, 1).tokens != right.tokens
        assert engine.log.read_text().count(WARNING) == 1
    # The second engine stores what was refused, which must not expose a spoiled state to the third.
    for is_hit in (False, True):
        with start(way, kind) as engine:
            connect(engine, server)
            answer = ask(engine, server, 1)
        rules.same_output(answer, right, rules.ROUNDING["bfloat16"], is_cut=False)
        assert bool(answer.cached) == is_hit


def test_a_spoiled_probe_does_not_become_the_reference(start, server):
    with start("connector", "full") as engine:
        engine.call(in_engine.spoil_once, "input", 10)
        engine.call(in_engine.warm_up)
        assert "NaN or infinity for the probe" in engine.log.read_text()
    with start("connector", "full") as engine:
        engine.call(in_engine.warm_up)
        assert engine.call(in_engine.counters)["probe_mismatches"] == 0


@pytest.mark.skipif(
    "avx512f" not in Path("/proc/cpuinfo").read_text(), reason="vLLM has no FP8 cache on this processor"
)
@pytest.mark.parametrize("dtype", ["fp8_e4m3", "fp8_e5m2"])
def test_an_fp8_cache_answers_exactly_as_after_a_hit_in_vllm(start, server, dtype):
    with start("connector", "full", dtype="bfloat16", kv_cache_dtype=dtype) as engine:
        engine.call(in_engine.warm_up)
        _, own = (ask(engine, server, 1) for _ in range(2))
        engine.call(in_engine.wipe)
        loaded = ask(engine, server, 1)
    assert (loaded.loaded, loaded.tokens, loaded.logprobs) == (288, own.tokens, own.logprobs)
    assert WARNING not in engine.log.read_text()


def image(colour):
    return {"mm_features": (colour, "image-1", {"do_center_crop": True})}


@pytest.mark.parametrize(("way", "before_image", "whole"), [("tier", 32, 352), ("lmcache", 0, 256)])
def test_an_id_that_vllm_has_hashed_finds_only_its_own_image(start, server, way, before_image, whole):
    for colour, cached in [("red", 0), ("blue", before_image), ("red", whole)]:
        with start(way, "images", skip_tokenizer_init=False) as engine:
            connect(engine, server)
            assert ask(engine, server, 1, **image(colour)).cached == cached


def test_an_image_that_vllm_confuses_with_another_is_not_stored(start, server):
    with start("connector", "images", skip_tokenizer_init=False, mm_processor_cache_gb=0) as engine:
        engine.call(in_engine.warm_up)
        ask(engine, server, 1, **image("red"))
        blocks = server.status()["blocks"]
        assert ask(engine, server, 1, **image("blue")).cached == 352
    assert server.status()["blocks"] == blocks and "reuse the id" in engine.log.read_text()


@pytest.mark.parametrize("way", ["connector", "tier"])
def test_an_image_in_a_later_piece_of_a_streamed_input_is_not_stored(start, server, way):
    with start(way, "images", skip_tokenizer_init=False) as engine:
        connect(engine, server)
        before = server.status()["blocks"]
        ask(engine, server, 1)
        of_first_piece = server.status()["blocks"] - before
        ask(engine, server, 2, resumable=70, later_image=("red", "image-1", {}))
        assert server.status()["blocks"] - before == 2 * of_first_piece > 0
    assert "later piece" in engine.log.read_text()


def test_compressed_and_padded_pages_of_a_gpu(server, tmp_path, monkeypatch):
    monkeypatch.setenv("KVKEEP_TEST_CUDA", str(Path(KVKEEPD).with_name("libfake_cuda.so")))
    run_with_vllm("0.35.0", HERE / "suites/gpu_values.py", "fake_gpu", tmp_path, server)
