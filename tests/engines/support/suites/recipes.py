"""The 35 recipes in vLLM 0.35's source package for models of at least 100 billion parameters, added since July 2026.

Each family has the kinds of layers that its code in vLLM declares for NVIDIA GPUs, with the flags and the draft that
its recipes turn on by default. It has fewer layers and heads. The package lacks the checkpoints' configurations, so
sizes that neither the code nor a recipe gives are examples, and so are the blocks of models with recurrent state.
"""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from gpu_deployments import ENDPOINT, LENGTH, PATIENT, full, heads, latent, ring, start, window
from harness import connector, prompt
from torch import bfloat16, float32, uint8
from vllm.config import KVTransferConfig, VllmConfig
from vllm.models.kimi_k3.common.dsa_cache import SelfAddressedMLASpec
from vllm.v1.attention.backend import MultipleOf
from vllm.v1.attention.backends.registry import MambaAttentionBackendEnum as Recurrence
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.kv_cache_interface import KVQuantMode, MambaSpec, SparseCacheRole

RECIPES = {
    # Its code is in a plug-in.
    "baidu/ERNIE-5.5-Flash": None,
    # The package lacks its code, but the recipe describes its layers.
    "Amazon-FMR/Ergo": "Ergo",
    # The recipe names no architecture, but has the parameter counts and parsers of the next one.
    "IFM/Jais-3-375B-A23B": "full attention",
    "IFM/K2-Horizon-375B-A23B": "full attention",
    "tencent/Hy3": "full attention",
    "poolside/Laguna-S-2.1": "Laguna",
    "reflection/Beam-1.0-501B-A23B": "Beam",
    "meta-models/Muse-Spark-Open-816B-A42B": "Muse Spark",
    "XiaomiMiMo/MiMo-V2.6-Flash-RL": "MiMo V2",
    "XiaomiMiMo/MiMo-V2.6-Pro-RL": "MiMo V2",
    "Qwen/Qwen3.8-2.4T-A95B": "Qwen3.5",
    "internlm/Intern-S2-397B": "Qwen3.5",
    "Qwen/Qwen3.8-Flash-Next": "Qwen4",
    "nvidia/NVIDIA-Nemotron-3.5-Super-VL-120B-A12B-NVFP4": "Nemotron-H",
    "inclusionAI/Ling-3.0-flash-VL": "Ling 3",
    "inclusionAI/Ling-3.1-flash": "Ling 3",
    "moonshotai/Kimi-K3": "Kimi K3",
    "moonshotai/Kimi-K3.1-Pro": "Kimi K3.1",
    "zai-org/GLM-5.3-Flash": "GLM-5 Next",
    "zai-org/GLM-5.3": "GLM-5",
    "mindlab-research/Macaron-V1-Coding-Venti": "GLM-5",
    "tencent/Hy4": "Hy4",
    "tencent/Hy4-preview": "Hy4",
    "tencent/Hy4-flash": "Hy4 Flash",
    "mistralai/Mistral-Large-4-1T-A52B": "Mistral Large 4",
    "dots-studio/dots3-note-prev": "dots3",
    "MiniMaxAI/MiniMax-M3.1-Flash": "MiniMax M3",
    "stepfun-ai/Step-5-Preview": "Step 5",
    "deepseek-ai/DeepSeek-V4-Flash": "DeepSeek V4",
    "deepseek-ai/DeepSeek-V4-Flash-Vision-Exp": "DeepSeek V4",
    "deepseek-ai/DeepSeek-V4.1-Flash": "DeepSeek V4.1",
    "thinkingmachines/Inkling": "Inkling",
    "thinkingmachines/Inkling-Small": "Inkling",
    "thinkingmachines/Inkling-2-Small": "Inkling 2",
    "thinkingmachines/Inkling-2-Small-MXFP8": "Inkling 2",
}
FP8 = {"dtype": uint8, "kv_quant_mode": KVQuantMode.FP8_PER_TENSOR}
SPARSE = {"cache_role": SparseCacheRole.SPARSE}
INDEXER = {"cache_role": SparseCacheRole.INDEXER}


def gqa(block=16, count=1, size=128, **more):
    return replace(heads(block, count, size), **more)


def keys(block, size, count=1, **more):
    return gqa(block, count, size, head_size_v=0, **more)


def indexer(block=64, **more):
    return latent(block, 132, uint8, **INDEXER, **more)


def draft(layer):
    return replace(layer, is_draft=True)


def dspark(spec, tokens, drafted):
    more = {"num_speculative_tokens": drafted, "num_lookahead_tokens": drafted, "max_in_flight_steps": 2}
    return draft(managers.DFlashSlidingWindowManager.layer_config(spec, sliding_window=tokens, **more))


def recurrent(like, kind, checkpoint, drafted=0, **more):
    """`like`: the attention whose page the state is padded to. `checkpoint`: the grid of states within a prefill."""
    parts = {"shapes": ((3 + drafted, 96), (2, 64, 64)), "dtypes": (bfloat16, float32)} | more
    spec = MambaSpec(like.block_size, page_size_padded=like.page_size_bytes, mamba_type=kind, **parts)
    checkpoints = {"num_prefill_checkpoint_blocks": 1, "prefill_checkpoint_alignment": checkpoint}
    return managers.MambaManager.layer_config(
        spec, enable_prefix_caching=True, num_speculative_blocks=drafted, **checkpoints
    )


def hybrid(attention, checkpoint, kind=Recurrence.GDN_ATTN, drafted=0):
    return [*[recurrent(attention, kind, checkpoint, drafted)] * 3, full(attention)]


def windowed(spec, tokens):
    return [full(spec), *[window(spec, tokens)] * 3]


def qwen4():
    attention = gqa(256, size=256, **SPARSE)
    pooled = replace(latent(256, 128, tokens_per_state=4, **INDEXER), max_tp_shards=None)
    sides = [full(pooled), ring(keys(8, 140))]
    only_convolution = {"shapes": ((12, 96),), "dtypes": (bfloat16,)}
    embedding = recurrent(attention, Recurrence.SHORT_CONV, 256, 3, tp_replicated=True, **only_convolution)
    return [embedding, *hybrid(attention, 256, drafted=3), *sides, *map(draft, [full(attention), *sides])]


def glm5_next():
    tail = ring(keys(4, 128, count=2, dcp_sharded=False))
    return [*hybrid(latent(256, 512, **FP8, **SPARSE), 16), full(indexer(256, tokens_per_state=4)), tail]


def hy4_flash():
    tail = ring(keys(16, 131, dtype=float32, dcp_sharded=False))
    sparse = [full(latent(64, 576, **SPARSE)), full(indexer(256, tokens_per_state=4)), tail]
    return [*sparse, *[window(latent(64, 576), 512)] * 3, draft(full(latent(64, 576, **SPARSE)))]


def minimax_m3():
    packed = {"num_head_slots": 2, "state_content_bytes": 72, "kv_head_major_slots": True}
    attention = gqa(128, dtype=uint8, kv_quant_mode=KVQuantMode.NVFP4, **packed)
    index = replace(latent(128, 72, uint8, **INDEXER), max_tp_shards=None)
    return [*[full(attention), full(index)] * 2, dspark(gqa(128, **FP8), 256, 7)]


def step5():
    attention = gqa(block_stride_alignment=MultipleOf(8))
    sides = [full(keys(16, 256, dtype=uint8, tokens_per_state=8)), ring(keys(16, 256))]
    return [full(attention), *sides, *[window(gqa(), 512)] * 3, draft(window(gqa(), 512))]


def deepseek(block, record, **more):
    return latent(block, 512, uint8, state_content_bytes=record, model_version="deepseek_v4", **more)


def deepseek_v4():
    page = {"alignment": 576}
    compressed = [full(deepseek(256, 584, tokens_per_state=ratio, **page)) for ratio in (4, 128)]
    index = full(latent(256, 132, uint8, tokens_per_state=4, **page))
    recent = window(deepseek(64, 584, **page), 128)
    sizes = ((4, 2048, 8), (4, 512, 8), (8, 1024, 128))
    compressors = [window(latent(block, size, float32, **page), tokens) for block, size, tokens in sizes]
    return [*compressed, index, recent, recent, *compressors, draft(recent)]


def deepseek_v41():
    page = {"alignment": 512}
    compressed = [full(deepseek(128, 528, tokens_per_state=ratio, **page)) for ratio in (1, 2)]
    indexes = [full(latent(128, 68, uint8, tokens_per_state=ratio, **page)) for ratio in (1, 2)]
    recent = window(deepseek(32, 528, block_stride_alignment=528, **page), 128, bounded_replay=True)
    return [*compressed, *indexes, recent, recent, ring(keys(8, 1024, dtype=float32, max_tp_shards=1))]


def inkling(tokens):
    return [*windowed(gqa(), tokens), *[window(keys(4, 2048), 4)] * 4]


PACKED = {"layout": "BLHNC"}
MTP = {"hashed_ahead": 1}
"""The KV of an MTP layer depends on the next token, so vLLM includes that token in the hash of a block."""
FAMILIES = {
    # The layers, the settings and the tokens of the hit. The comments name the code, in models or model_executor/models.
    # k2_horizon.py, hy_v3.py
    "full attention": ([full(gqa())] * 4, {}, 1088),
    # Only the recipe, and without its separate pool for the draft, which this release lacks.
    "Ergo": (
        [full(gqa(32, **FP8)), *[window(gqa(), 512)] * 3, dspark(gqa(32, **FP8), 512, 8)],
        {"layout": "LBHNC", "cache_dtype": "fp8"},
        1088,
    ),
    # laguna.py
    "Laguna": (windowed(gqa(), 512), {}, 1088),
    # beam/nvidia/attention.py
    "Beam": (windowed(gqa(**FP8), 512), {"layout": "LBHNC", "cache_dtype": "fp8"}, 1088),
    # muse_spark/nvidia/model.py
    "Muse Spark": (windowed(gqa(), 2048), {}, 1088),
    # mimo_v2.py
    "MiMo V2": ([full(gqa(16, 1, 192, head_size_v=128)), window(gqa(16, 2, 192, head_size_v=128), 128)], {}, 1088),
    # qwen3_5/nvidia/model.py
    "Qwen3.5": (hybrid(gqa(256, size=256), 256), {}, 1024),
    # qwen4_exp/nvidia/qsa.py, qwen4_exp/nvidia/ple_layer.py, qwen4_exp/common/qsa_indexer.py
    "Qwen4": (qwen4(), MTP | {"layout": "BLNHC"}, 1024),
    # nemotron_h.py
    "Nemotron-H": ([*hybrid(gqa(256), 1, Recurrence.MAMBA2, 3), draft(full(gqa(256)))], MTP, 1024),
    # bailing_moe_v3.py
    "Ling 3": (hybrid(latent(256, 576), 64), {}, 1024),
    # kimi_k3/nvidia/mla.py, kimi_k3/nvidia/kda.py
    "Kimi K3": (hybrid(latent(512, 576, **FP8), 16), {"cache_dtype": "fp8", "prefix_match_unit": 128}, 1024),
    # kimi_k3/nvidia/dsa.py, kimi_k3/common/dsa_cache.py
    "Kimi K3.1": (
        [*hybrid(latent(256, 576, **SPARSE), 16), full(SelfAddressedMLASpec.from_spec(indexer(256)))],
        PACKED,
        1024,
    ),
    # glm5next/common/attention.py, glm5next/common/kda.py
    "GLM-5 Next": (glm5_next(), PACKED | {"cache_dtype": "fp8"}, 1024),
    # deepseek_v32/attention.py
    "GLM-5": (
        [*[full(latent(64, 576, state_content_bytes=656, **FP8, **SPARSE))] * 3, full(indexer())],
        {"cache_dtype": "fp8_ds_mla"},
        1088,
    ),
    # hy_v4/nvidia/attention.py, hy_v4/nvidia/dfly.py
    "Hy4": ([full(latent(64, 576, **SPARSE)), full(indexer()), draft(full(latent(64, 576, **SPARSE)))], {}, 1088),
    # hy_v4_flash/nvidia/attention.py, hy_v4_flash/common/indexpool_cache.py
    "Hy4 Flash": (hy4_flash(), PACKED, 1024),
    # mistral/nvidia/attention.py, mistral/nvidia/indexer.py, mistral/mistral_large4/nvidia/dspark.py
    "Mistral Large 4": (
        [*[full(latent(64, 576, **SPARSE)), full(indexer())] * 2, draft(window(latent(64, 576), 256 + 3))],
        {},
        1088,
    ),
    # dots3_note/nvidia/model.py
    "dots3": ([full(latent(64, 1088, **SPARSE)), full(indexer()), *[window(latent(64, 1088), 512)] * 3], PACKED, 1088),
    # minimax_m3/nvidia/model.py, minimax_m3/common/indexer.py, minimax_m3/common/dspark.py
    "MiniMax M3": (minimax_m3(), {"layout": "LBHNC", "cache_dtype": "nvfp4", "has_hybrid_manager": False}, 1024),
    # step5/nvidia/model.py, step5/common/sparse_summary_cache.py, step5/common/csa_tail_ring.py
    "Step 5": (step5(), MTP | {"layout": "BLNHC"}, 1088),
    # deepseek_v4/attention.py, deepseek_v4/compressor.py
    "DeepSeek V4": (deepseek_v4(), PACKED | {"cache_dtype": "fp8_ds_mla"}, 1024),
    # deepseek_v41/attention.py, deepseek_v41/compressor.py
    "DeepSeek V4.1": (deepseek_v41(), PACKED | {"cache_dtype": "fp8_ds_mla"}, 1024 - 128),
    # inkling/nvidia/attention.py, inkling/nvidia/sconv_swa_attn.py
    "Inkling": (inkling(512), {"blocks": 2000}, 1088),
    # inkling2/nvidia/attention.py, inkling2/nvidia/dspark.py
    "Inkling 2": ([*inkling(1024), dspark(gqa(), 1024, 7), draft(full(gqa()))], {"blocks": 2000}, 1088),
}


@pytest.mark.parametrize("family", dict.fromkeys(filter(None, RECIPES.values())))
def test_every_byte_comes_back_after_a_restart(family, monkeypatch):
    layers, settings, expected = FAMILIES[family]
    settings = {"tp": 2, "blocks": 600} | settings
    hashed_ahead = settings.pop("hashed_ahead", 0)
    monkeypatch.setattr(VllmConfig, "_resolve_num_hash_lookahead_tokens", lambda _: hashed_ahead)
    transfer = connector(ENDPOINT, namespace=f"recipes {family}", **PATIENT)
    with start(transfer, [layers], **settings) as engine:
        assert engine.core.scheduler.num_hash_lookahead_tokens == hashed_ahead
        assert engine.generate([prompt(1, LENGTH)]) == [0]
    with start(transfer, [layers], **settings) as engine:
        assert engine.generate([prompt(1, LENGTH)]) == [expected] and engine.compared_bytes > 0


def test_vllm_refuses_the_name_of_the_connector_for_step_5():
    from vllm.models.step5.nvidia.model import _verify_step5_dsa_kv_transfer_compatibility as verify

    with pytest.raises(ValueError, match="MooncakeStoreConnector"):
        verify(SimpleNamespace(kv_transfer_config=KVTransferConfig(**connector(ENDPOINT))))


def test_vllm_refuses_the_name_of_the_connector_for_the_draft_of_hy4():
    from vllm.models.hy_v4.common.dfly_speculator import HYV4DFlySpeculator

    config = SimpleNamespace(
        cache_config=SimpleNamespace(cache_dtype="auto"),
        speculative_config=SimpleNamespace(kv_cache_dtype=None),
        kv_transfer_config=KVTransferConfig(**connector(ENDPOINT)),
    )
    with pytest.raises(ValueError, match="NixlConnector"):
        HYV4DFlySpeculator(config, "cpu")
