"""Connector and tier with a model."""

import os
import signal
import time

from changes.in_vllm import ask, counters, empty_own_cache, params, settle
from harness import BLOCK, connector, prompt, wait_until
from quick_engine import QuickEngine

LENGTH = 10 * BLOCK + 5
SMALL_CACHE = {"max_model_len": 14 * BLOCK, "num_gpu_blocks_override": 16}
"""The prompt takes more than half of it."""
PATIENT = {"prefill_us_per_token": 100_000, "max_lookup_seconds": 30}
"""On a busy machine, too, every hit is loaded."""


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


def test_a_long_prompt_is_computed_after_its_load_has_failed(folder, server):
    transfer = connector(server.endpoint, namespace="failure", max_load_seconds=1, **PATIENT)
    with QuickEngine(folder / "failure.log", transfer, **SMALL_CACHE) as engine:
        engine.call(settle)
        _, computed = engine.call(ask, length=LENGTH)
        engine.call(settle)
        server.wait_quiet()
        engine.call(empty_own_cache)
        assert engine.call(ask_while_a_load_fails, server.process.pid) == computed
        found = engine.call(counters)
        assert (found["loads"], found["load_failures"]) == (1, 1)
