"""Compressed pages, padding and NaN in deployments that need a GPU. No kernel runs: the pages have vLLM's shapes."""

import pytest
import torch
from gpu_deployments import ENDPOINT, HYBRID, PATIENT, PLAIN, full, heads, latent, start
from harness import connector, prompt
from modelless_vllm import Worker
from vllm.v1.kv_cache_interface import get_kv_quant_mode

PACKED = {
    "nvfp4": {"num_head_slots": 4, "state_content_bytes": 72},
    "turboquant_4bit_nc": {"state_content_bytes": 134},
    "int8_per_token_head": {"state_content_bytes": 264},
    "fp8_per_token_head": {"state_content_bytes": 264},
    "fp8_ds_mla": {"state_content_bytes": 656},
}
"""What vLLM's backends declare for two heads of 128 values, or for a latent of 576."""
TOKENS = prompt(1, 300)


def layer_of(dtype):
    more = {"dtype": torch.uint8, "kv_quant_mode": get_kv_quant_mode(dtype)} | PACKED.get(dtype, {})
    return full(latent(16, 576, **more) if "mla" in dtype else heads(16, 2, 128, **more))


def write_nan(monkeypatch, is_chosen):
    """Ends the chosen pages of the prompt with bytes that are NaN in every type."""
    contents = Worker._contents

    def spoiled(worker, group, block, tokens):
        for spec, (memory, content) in zip(
            group.kv_cache_specs.values(), contents(worker, group, block, tokens), strict=True
        ):
            if tokens[:8] == TOKENS[:8] and is_chosen(worker.vllm_config.parallel_config.rank, spec, len(tokens)):
                content.view(-1)[-4:] = 0xFF
            yield memory, content

    monkeypatch.setattr(Worker, "_contents", spoiled)


def cached_after_restart(name, stages, **settings):
    """All memory is NaN until it is written. The workers compare each byte of a hit."""
    with start(connector(ENDPOINT, namespace=f"values {name}", **PATIENT), stages, **settings) as engine:
        for worker in engine.core.model_executor.workers:
            for tensor in worker.caches.values():
                tensor.untyped_storage().fill_(0xFF)
        return engine.generate([TOKENS])[0]


@pytest.mark.parametrize("dtype", PACKED)
def test_pages_with_scales_come_back_whatever_their_bytes(monkeypatch, dtype):
    write_nan(monkeypatch, lambda *_: True)
    assert [cached_after_restart("packed", [[layer_of(dtype)] * 2], cache_dtype=dtype) for _ in range(2)] == [0, 288]


def test_an_index_beside_fp8_pages_raises_no_alarm(monkeypatch):
    write_nan(monkeypatch, lambda _, spec, __: spec.head_size == 132)
    stages = [[layer_of("fp8"), full(heads(16, 1, 132, torch.uint8))]]
    assert [cached_after_restart("index", stages, cache_dtype="fp8") for _ in range(2)] == [0, 288]


FAULTS = {
    "one rank": ([PLAIN], {"tp": 2}, lambda rank, _, end: rank == 1 and end == 80, [64, 288]),
    "one stage": ([PLAIN, PLAIN[:1]], {}, lambda rank, _, end: rank == 1 and end == 80, [64, 288]),
    "fp8": ([[layer_of("fp8")]], {"cache_dtype": "fp8"}, lambda _, __, end: end == 80, [64, 288]),
    "state": ([HYBRID], {}, lambda _, spec, __: hasattr(spec, "shapes"), [0, 256]),
    "padding": ([[full(heads(32, page_size_padded=9216))] * 2], {"split": 2}, lambda _, __, end: end == 96, [64, 288]),
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_hit_ends_before_nan_until_the_block_is_computed_again(monkeypatch, name):
    stages, settings, is_chosen, expected = FAULTS[name]
    write_nan(monkeypatch, is_chosen)
    cached_after_restart(name, stages, **settings)
    monkeypatch.undo()
    assert [cached_after_restart(name, stages, **settings) for _ in expected] == expected
