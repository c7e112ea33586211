"""Deployments of vLLM that need a GPU, which test_gpu.py runs with the newest vLLM.

The layers have the kinds, block sizes and windows of the named models, and are narrower and fewer.
"""

import os

import pytest
import torch
from harness import connector, prompt, wait_until
from modelless_vllm import ModellessEngine
from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.kv_cache_interface import AttentionSpec, MambaSpec, MLAAttentionSpec
from vllm.v1.kv_cache_layout import KVCacheLayout

ENDPOINT = os.environ["KVKEEP_TEST_ENDPOINT"]
LENGTH = 1100
PATIENT = {f"max_{call}_seconds": 30 for call in ("lookup", "load", "save")} | {"prefill_us_per_token": 100_000}
"""The test driver pauses before each copy, and nothing computes."""
full = managers.FullAttentionManager.layer_config
ring = managers.CircularBufferManager.layer_config


def window(spec, tokens, **more):
    return managers.SlidingWindowManager.layer_config(spec, sliding_window=tokens, **more)


def heads(block=16, count=4, size=16, dtype=torch.bfloat16, **more):
    return AttentionSpec(block_size=block, num_kv_heads=count, head_size=size, dtype=dtype, **more)


def latent(block, size=64, dtype=torch.bfloat16, **more):
    return MLAAttentionSpec(block_size=block, num_kv_heads=1, max_tp_shards=1, head_size=size, dtype=dtype, **more)


def state(like):
    shapes = ((3, 96), (2, 16, 16))
    dtypes = (torch.bfloat16, torch.float32)
    spec = MambaSpec(block_size=like.block_size, shapes=shapes, dtypes=dtypes, page_size_padded=like.page_size_bytes)
    return managers.MambaManager.layer_config(spec, enable_prefix_caching=True)


def deepseek_v4(**replay):
    compressed = [full(latent(256, 80, torch.uint8, tokens_per_state=ratio)) for ratio in (4, 128)]
    indexer = full(latent(256, 32, torch.uint8, tokens_per_state=4))
    recent = window(latent(64, 80, torch.uint8), 128, **replay)
    if replay:
        return [*compressed, indexer, recent, recent, ring(heads(8, 1, 32, max_tp_shards=1, head_size_v=0))]
    compressors = [window(latent(4, 64, torch.float32), 8), window(latent(8, 32, torch.float32), 128)]
    return [*compressed, indexer, recent, recent, *compressors]


PLAIN = [full(heads())] * 4
PACKED = {"layout": "BLHNC", "blocks": 600}
HYBRID = [*[state(heads(128))] * 3, full(heads(128))] * 2
DEPLOYMENTS = {
    **{f"layout {layout.name}": ([PLAIN], {"layout": layout.name}, 1088) for layout in KVCacheLayout},
    "an allocation for each layer": ([PLAIN], {"has_segments": True}, 1088),
    "blocks larger than the kernel's": ([[full(latent(128))] * 3], {"split": 2}, 1024),
    "fp8": ([[full(heads(dtype=torch.uint8))] * 2], {"cache_dtype": "fp8"}, 1088),
    "windows without the hybrid manager": ([[*PLAIN, window(heads(), 64)]], {"has_hybrid_manager": False}, 1088),
    "sparse MLA": ([[full(latent(64)), full(latent(64, 36, torch.uint8))] * 2], {"tp": 2}, 1088),
    "DeepSeek V4": ([deepseek_v4()], PACKED | {"tp": 2}, 1024),
    "DeepSeek V4, pipeline": ([deepseek_v4(), deepseek_v4()[1::2]], PACKED, 1024),
    "DeepSeek V4.1": ([deepseek_v4(bounded_replay=True)], PACKED, 1024 - 128),
    "Inkling": ([[full(heads(64)), window(heads(16, size=64), 600), window(heads(4, size=256), 4)]], PACKED, 1088),
    "a stage with only windows": ([[window(heads(), 65)], PLAIN[:1]], {"blocks": 600}, 1088),
    "recurrent state": ([HYBRID], {"tp": 2}, 1024),
    "recurrent state with MLA": ([[*[state(latent(128))] * 3, full(latent(128))]], {"tp": 2}, 1024),
    "hashes within a block": ([HYBRID], {"prefix_match_unit": 16}, 1024),
    "a stage with only recurrent state": ([HYBRID[:3], HYBRID[3:]], {}, 1024),
    "decode context parallel": ([[full(latent(64))] * 2], {"tp": 2, "dcp": 2}, 1024),
    "prefill context parallel": ([PLAIN], {"pcp": 2}, 1088),
}


def start(transfer, stages, **settings):
    named = [
        {f"model.layers.{stage}{n}.attn": layer for n, layer in enumerate(layers)}
        for stage, layers in enumerate(stages, 1)
    ]
    engine = ModellessEngine(transfer, named, **{"blocks": 100} | settings)
    connectors = [engine.core.scheduler.connector, *(worker.connector for worker in engine.core.model_executor.workers)]
    sides = [getattr(each, "_connectors", [each])[-1]._side for each in connectors]
    wait_until(lambda: all(side._binding.is_ready for side in sides), 60, "all processes are connected")
    return engine


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_every_byte_comes_back_after_a_restart(name):
    stages, settings, expected = DEPLOYMENTS[name]
    transfer = connector(ENDPOINT, namespace=name, **PATIENT)
    with start(transfer, stages, **settings) as engine:
        assert engine.generate([prompt(1, LENGTH)]) == [0]
    with start(transfer, stages, **settings) as engine:
        assert engine.generate([prompt(1, LENGTH)]) == [expected] and engine.compared_bytes > 0


@pytest.mark.parametrize("name", ["DeepSeek V4", "Inkling", "a stage with only windows", "recurrent state"])
def test_checkpoints_are_where_prompts_branch_and_where_answers_end(name):
    stages, settings, _ = DEPLOYMENTS[name]
    questions = [prompt(1, 260) + prompt(seed, 740) for seed in (2, 3, 4)]
    next_turn = [*questions[0], *[7] * 36, *prompt(5, 20)]
    cached = []
    with start(connector(ENDPOINT, namespace=f"checkpoints {name}", **PATIENT), stages, **settings) as engine:
        for each, tokens in zip([*questions, next_turn], [36, 1, 1, 1], strict=True):
            cached += engine.generate([each], tokens)
            assert engine.core.reset_prefix_cache()
    # vLLM offers no state within an answer.
    assert cached == [0, 0, 256, 896 if name == "recurrent state" else 1024]


def test_pipelines_that_divide_their_layers_differently_share_no_namespace():
    names = []
    for cut in (1, 3):
        with start(connector(ENDPOINT, namespace="divided"), [PLAIN[:cut], PLAIN[cut:]]) as engine:
            names.append(engine.core.scheduler.connector._side._binding.namespace.name)
    assert names[0] != names[1]


def test_a_block_is_not_zeroed_while_it_is_saved():
    """The pool has room for one prompt, so each request gets the blocks of the one before."""
    stages = DEPLOYMENTS["sparse MLA"][0]
    prompts = [prompt(seed, LENGTH) for seed in range(10)]
    transfer = connector(ENDPOINT, namespace="zeroed", **PATIENT)
    with start(transfer, stages, blocks=21) as engine:
        assert engine.core.scheduler.needs_kv_cache_zeroing
        engine.generate(prompts, tokens=1)
    with start(transfer, stages) as engine:
        assert any(engine.generate(prompts))


def test_the_window_of_a_dflash_draft_comes_back_for_the_next_turn():
    more = {"num_speculative_tokens": 4, "max_in_flight_steps": 2, "num_lookahead_tokens": 5}
    stages = [[*PLAIN, managers.DFlashSlidingWindowManager.layer_config(heads(), sliding_window=256, **more)]]
    transfer = connector(ENDPOINT, namespace="dflash", **PATIENT)
    with start(transfer, stages, blocks=600) as engine:
        engine.generate([prompt(1, LENGTH)], tokens=30)
    with start(transfer, stages, blocks=600) as engine:
        assert engine.generate([[*prompt(1, LENGTH), *[7] * 30, *prompt(2, 20)]]) == [1120]


@pytest.mark.parametrize("other", ["NixlConnector", "OffloadingConnector"])
def test_another_connector_chooses_the_layout(other):
    from vllm.config import KVTransferConfig

    def required(*connectors):
        config.kv_transfer_config = KVTransferConfig(
            kv_connector="MultiConnector", kv_role="kv_both", kv_connector_extra_config={"connectors": list(connectors)}
        )
        return MultiConnector.get_required_kvcache_layout(config)

    with start(connector(ENDPOINT, namespace=other), [PLAIN]) as engine:
        config = engine.core.vllm_config
    theirs = {"kv_connector": other, "kv_role": "kv_both"}
    assert required(theirs, connector(ENDPOINT)) == required(theirs) is not None
