"""A vLLM that schedules asynchronously, as on a GPU, and always has a request to decode."""

import time

from changes.in_vllm import params
from harness import prompt

LENGTH = 1500


def schedule_asynchronously():
    """For `before`. vLLM's platform for CPUs turns asynchronous scheduling off."""
    from vllm.platforms.cpu import CpuPlatform

    check = CpuPlatform.check_and_update_config

    def keep_it_on(config):
        check(config)
        config.scheduler_config.async_scheduling = True

    CpuPlatform.check_and_update_config = staticmethod(keep_it_on)


SETTINGS = {"before": schedule_asynchronously, "distributed_executor_backend": "mp", "kv_cache_memory_bytes": 192 << 20}


def serve(llm, seeds):
    """Returns the cached tokens and the seconds of each prompt, and the connector's seconds for such a prompt."""
    engine = llm.llm_engine
    found = []
    assert engine.vllm_config.scheduler_config.async_scheduling
    engine.add_request("decoding", {"prompt_token_ids": prompt(0, 8)}, params(2000))
    for seed in seeds:
        for _ in range(5):
            engine.step()
        started = time.perf_counter()
        engine.add_request(str(seed), {"prompt_token_ids": prompt(seed, LENGTH)}, params(1))
        while not (done := [out for out in engine.step() if out.finished]):
            pass
        found.append((done[0].num_cached_tokens, time.perf_counter() - started))
    engine.abort_request(["decoding"])
    speed = engine.engine_core.engine_core.scheduler.connector._side._speed
    return found, speed.us_per_token * LENGTH / 1e6
