"""Connector and tier with a model, on the oldest and the newest supported release of vLLM."""

import json
import os
import signal
import time

import pytest
from changes.in_vllm import ask, counters, empty_own_cache, params, settle
from changes.ways_of_vllm import tier
from harness import BLOCK, connector, prompt, wait_until
from kvkeep.connectors import versions
from quick_engine import QuickEngine
from services import Services, complete, get

OLDEST, *_, NEWEST = versions.TESTED["vllm"]
TRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"
LENGTH = 10 * BLOCK + 5
SMALL_CACHE = {"max_model_len": 14 * BLOCK, "max_num_batched_tokens": 14 * BLOCK, "num_gpu_blocks_override": 16}
"""The prompt takes more than half of it."""
PATIENT = {"prefill_us_per_token": 100_000, "max_lookup_seconds": 30}
"""On a busy machine, too, every hit is loaded."""


def version(llm):
    import vllm

    return vllm.__version__.removesuffix("+cpu")


def ask_while_a_load_fails(llm, server_pid):
    """Suspends the server from the first load until its failure. Returns the generated tokens."""
    engine = llm.llm_engine
    scheduler = engine.engine_core.engine_core.scheduler
    allocated = scheduler.connector.update_state_after_alloc

    def suspend(request, blocks, external_tokens):
        assert external_tokens > 0
        os.kill(server_pid, signal.SIGSTOP)
        scheduler.connector.update_state_after_alloc = allocated
        allocated(request, blocks, external_tokens)

    scheduler.connector.update_state_after_alloc = suspend
    engine.add_request("failing", {"prompt_token_ids": prompt(1, LENGTH)}, params())
    try:
        wait_until(lambda: engine.step() or scheduler.failed_recving_kv_req_ids, 60, "the load fails", 0.01)
    finally:
        os.kill(server_pid, signal.SIGCONT)
    # Another lookup would find the prompt again.
    time.sleep(1)
    (answer,) = wait_until(lambda: [out for out in engine.step() if out.finished], 60, "an answer", 0.01)
    return list(answer.outputs[0].token_ids)


def restarted(folder, server, release, transfer):
    """Returns a new engine, and what its predecessor answered from its own cache."""
    with QuickEngine(folder / f"{release}.log", transfer, release=release, **SMALL_CACHE) as engine:
        assert engine.call(version) == release
        engine.call(settle)
        assert engine.call(ask, length=LENGTH)[0] == 0
        engine.call(settle)
        server.wait_quiet()
        cached, tokens = engine.call(ask, length=LENGTH)
    assert cached == 10 * BLOCK
    return QuickEngine(engine.log, transfer, release=release, **SMALL_CACHE), (cached, tokens)


@pytest.mark.parametrize("release", [OLDEST, NEWEST])
def test_the_connector_hits_after_a_restart_and_computes_after_a_failed_load(folder, server, release):
    transfer = connector(server.endpoint, namespace="connector", max_load_seconds=2, **PATIENT)
    engine, (cached, tokens) = restarted(folder, server, release, transfer)
    with engine:
        engine.call(settle)
        assert engine.call(ask, length=LENGTH) == (cached, tokens)
        engine.call(empty_own_cache)
        assert engine.call(ask_while_a_load_fails, server.process.pid) == tokens
        found = engine.call(counters)
    assert (found["loads"], found["load_failures"], found["errors"]) == (2, 1, 0)


@pytest.mark.parametrize("release", [OLDEST, NEWEST])
def test_the_tier_hits_after_a_restart(folder, server, release):
    engine, from_own_cache = restarted(folder, server, release, tier(server.endpoint, namespace="tier"))
    with engine:
        engine.call(settle)
        assert engine.call(ask, length=LENGTH) == from_own_cache
        engine.call(settle)
    assert "without external cache" not in engine.log.read_text()


def test_kvkeep_serve_gives_the_same_text_from_a_hit_after_a_restart(folder):
    """With the newest release, a private server, and an allocator with which vLLM refuses connectors."""
    rooms = " ".join(f"Room {n} is on floor {n // 10 + 1}." for n in range(1, 15))
    text = f"The key is in the blue box. {rooms} The color of the box with the key is"
    flags = f"--data-dir {folder}/private --dram 128MiB --nvme 256MiB --host 127.0.0.1 --dtype float32 --enforce-eager"
    flags += (
        f" --max-model-len 256 --max-num-seqs 2 --kv-cache-memory-bytes {64 << 20} --distributed-executor-backend uni"
    )
    flags += "".join(f" --option {name}={value}" for name, value in PATIENT.items())
    answers = []
    for _ in range(2):
        with Services(folder) as services:
            port = services.serve(NEWEST, TRAINED, *flags.split(), PYTORCH_CUDA_ALLOC_CONF="expandable_segments:True")
            services.wait()
            assert json.loads(get(f"{port}/version"))["version"] == NEWEST
            answers.append(complete(port, TRAINED, text))
    (at_first, computed), (after_restart, loaded) = answers
    assert (at_first, after_restart, loaded) == (0, 128, computed)
    assert computed.startswith(" blue")
