"""Prefill and decode on different engines, which share a server."""

import time

import pytest
from changes import in_vllm
from changes.in_vllm import ask, counters, decode, prefill, settle
from harness import BLOCK, Server, connector, free_port, prompt
from kvkeep._check import architectures
from quick_engine import QuickEngine
from services import Services, complete
from sources import source_of

LENGTH = in_vllm.LONG


@pytest.mark.parametrize("architecture", ["llama", "gated delta"])
def test_the_decode_engine_waits_for_blocks_that_arrive_late(folder, server, architecture):
    settings = {"model": architectures.model(architecture, folder), "dtype": "bfloat16"}
    transfer = connector(server.endpoint, namespace=architecture, handover_seconds=60)
    with (
        QuickEngine(folder / "prefill.log", transfer, **settings) as first,
        QuickEngine(folder / "decode.log", transfer, **settings) as second,
    ):
        first.call(settle), second.call(settle)
        # The answer for one prompt is as good as that for another one of the same length.
        handover = first.call(prefill, 1)
        second.send(decode, 2, handover)
        time.sleep(1)
        assert first.call(prefill, 2) == handover
        loaded = second.receive()
        assert loaded == first.call(ask, 2, length=LENGTH) and loaded[0] == handover["kvkeep_handover"]["tokens"]
        assert second.call(counters)["handovers"] == 1


def test_blocks_that_were_handed_over_outlast_a_flood_of_others(folder):
    server = Server(folder / "small", dram="96MiB", nvme="off").start()
    try:
        with QuickEngine(folder / "flood.log", connector(server.endpoint, handover_seconds=60)) as engine:
            engine.call(settle)
            handover = engine.call(prefill, 1)
            # Each prompt has 23 MiB.
            for seed in range(2, 12):
                engine.call(ask, seed, length=LENGTH)
            engine.call(settle)
            engine.call(in_vllm.empty_own_cache)
            assert engine.call(decode, 1, handover)[0] == LENGTH // BLOCK * BLOCK
    finally:
        server.close()


def decode_after_others(llm, seed, handover, others):
    """The engine runs one request at a time, so the last one is queued while the others are computed and saved."""
    prompts = [{"prompt_token_ids": prompt(each, LENGTH)} for each in (*others, seed)]
    params = [*(in_vllm.params(40) for _ in others), in_vllm.params(extra_args={"kv_transfer_params": handover})]
    return llm.generate(prompts, params, use_tqdm=False)[-1].num_cached_tokens


def test_the_blocks_of_a_queued_request_outlast_the_prefill_engines_lease(folder):
    server = Server(folder / "queued", dram="96MiB", nvme="off").start()
    try:
        transfer = connector(server.endpoint, handover_seconds=0.5)
        with QuickEngine(folder / "queued.log", transfer, max_num_seqs=1) as engine:
            engine.call(settle)
            handover = engine.call(prefill, 1)
            engine.call(settle)
            engine.call(in_vllm.empty_own_cache)
            assert engine.call(decode_after_others, 1, handover, range(2, 12)) == LENGTH // BLOCK * BLOCK
    finally:
        server.close()


def test_a_lost_handover_costs_only_time(folder, server):
    with QuickEngine(folder / "lost.log", connector(server.endpoint, handover_seconds=0.5)) as engine:
        engine.call(settle)
        handover = engine.call(prefill, 1)
        other = {"kvkeep_handover": handover["kvkeep_handover"] | {"namespace": "other"}}
        wrong = [
            {"kvkeep_handover": each} for each in (7, {"tokens": "many"}, handover["kvkeep_handover"] | {"tokens": -1})
        ]
        for seed, given in enumerate([handover, other, *wrong], start=2):
            cached, tokens = engine.call(decode, seed, given)
            assert cached == 0 and len(tokens) == in_vllm.NEW_TOKENS
        found = engine.call(counters)
        assert found["handovers_lost"] == 2 and not found["errors"]
    assert "did not arrive in time" in engine.log.read_text()


def test_behind_vllms_proxy_every_prefix_is_loaded_on_a_busy_host(folder, server):
    proxy = source_of("vllm", "0.35.0") / "tests/v1/kv_connector/nixl_integration/toy_proxy_server.py"
    model = architectures.model("llama", folder)
    port = free_port()
    with Services(folder) as services:
        ports = [services.engine(model, "--endpoint", server.endpoint) for _ in range(2)]
        routes = ["--prefiller-host", "127.0.0.1", "--prefiller-port", ports[0]]
        routes += ["--decoder-host", "127.0.0.1", "--decoder-port", ports[1]]
        services.start([proxy, *routes, "--host", "127.0.0.1", "--port", port], f"{port}/healthcheck")
        services.wait()
        services.start(["-c", "while True: pass"])
        loaded = [complete(port, model, prompt(seed, 700), min_tokens=0)[0] for seed in range(100)]
    assert loaded == [700 // BLOCK * BLOCK] * 100
