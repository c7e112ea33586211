"""The deployments in docs/engines/vllm.md that a CPU can run. A restarted engine must find as many
tokens in KVKeep as the first one found in its own cache, and generate the same tokens from them."""

import functools

import cpu_modes
import pytest
from changes import in_vllm, variants
from changes.in_vllm import ask, counters, settle
from changes.ways_of_vllm import tier
from changes.with_vllm import VISION
from harness import BLOCK, MODELS, connector, free_port, prompt, wait_until
from kvkeep._check import architectures
from other_connectors import together
from quick_engine import QuickEngine
from services import Services, complete
from sources import wheel_of

HYBRID = {"mamba_cache_mode": "align", "dtype": "bfloat16"}
SEVERAL = {"distributed_executor_backend": "mp"}
TENSOR = SEVERAL | {"tensor_parallel_size": 2}
PIPELINE = SEVERAL | {"pipeline_parallel_size": 2, "before": cpu_modes.allocate_pipeline_buffers}
ASYNCHRONOUS = SEVERAL | {"before": cpu_modes.schedule_asynchronously}
MLA = {"before": cpu_modes.cache_prefixes_of_mla}
NGRAM = {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_min": 1, "prompt_lookup_max": 3}
DEPLOYMENTS = {
    "gated delta": ("gated delta", HYBRID),
    "gated delta, tensor parallel": ("gated delta", HYBRID | TENSOR),
    "gated delta, pipeline": ("gated delta", HYBRID | PIPELINE),
    "gated delta, asynchronous": ("gated delta", HYBRID | ASYNCHRONOUS),
    "mamba2": ("mamba2", {"mamba_cache_mode": "align", "before": cpu_modes.end_steps_at_checkpoints}),
    "convolution": ("convolution", HYBRID),
    "mla": ("mla", MLA),
    "mla, tensor parallel": ("mla", MLA | TENSOR),
    "tensor parallel": ("llama", TENSOR),
    "pipeline": ("llama", PIPELINE),
    "unequal pipeline": ("llama", PIPELINE | {"environment": {"VLLM_PP_LAYER_PARTITION": "3,1"}}),
    "ngram": ("llama", {"speculative_config": NGRAM}),
    "eagle": ("llama", {"speculative_config": {"method": "eagle", "num_speculative_tokens": 2}}),
}
WITH_TIER = ["gated delta", "mamba2", "tensor parallel", "pipeline"]
LENGTHS = {1: 769, 2: 1153}
"""By seed. One token follows the last block, so that a hit leaves the recurrent state no time to recover."""


def settings_of(name, folder):
    architecture, settings = DEPLOYMENTS[name]
    if name == "eagle":
        settings = {"speculative_config": settings["speculative_config"] | {"model": architectures.eagle_draft(folder)}}
    return settings | {"model": architectures.model(architecture, folder)}


def ask_all(llm):
    return [ask(llm, seed, length=length) for seed, length in LENGTHS.items()]


def start(folder, name, transfer, **settings):
    return QuickEngine(folder / f"{name}.log", transfer, **settings)


def check_restart(folder, server, name, transfer):
    settings = settings_of(name, folder)
    with start(folder, name, transfer, **settings) as engine:
        engine.call(settle)
        assert [cached for cached, _ in engine.call(ask_all)] == [0, 0]
        engine.call(settle)
        server.wait_quiet()
        from_own_cache = engine.call(ask_all)
    assert all(cached > 0 for cached, _ in from_own_cache)
    with start(folder, name, transfer, **settings) as engine:
        engine.call(settle)
        assert engine.call(ask_all) == from_own_cache
        assert not engine.call(counters).get("errors")


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_the_connector_continues_like_vllms_own_cache_after_a_restart(folder, server, name):
    check_restart(folder, server, name, connector(server.endpoint, namespace=name))


@pytest.mark.parametrize("name", WITH_TIER)
def test_the_tier_continues_like_vllms_own_cache_after_a_restart(folder, server, name):
    check_restart(folder, server, name, tier(server.endpoint, namespace=f"tier {name}"))


def test_an_image_is_restored_and_another_one_is_not(folder, server):
    transfer = connector(server.endpoint)
    settings = VISION | {"model": str(variants.vision_model(folder))}
    with start(folder, "images", transfer, **settings) as engine:
        engine.call(settle)
        engine.call(ask, image="red")
        from_own_cache = engine.call(ask, image="red")
        engine.call(settle)
    with start(folder, "images", transfer, **settings) as engine:
        engine.call(settle)
        assert engine.call(ask, image="red") == from_own_cache and from_own_cache[0] > in_vllm.LENGTH
        cached, tokens = engine.call(ask, image="blue")
    assert cached <= in_vllm.IMAGE_AT and tokens != from_own_cache[1]


def test_a_data_parallel_replica_continues_like_the_other_one_after_a_restart(folder, server):
    model = architectures.model("llama", folder)
    answers = []
    for rank in ("0", "1"):
        with Services(folder) as services:
            flags = ["--data-parallel-size", 2, "--api-server-count", 1, "--data-parallel-rpc-port", free_port()]
            port = services.engine(model, "--endpoint", server.endpoint, *flags)
            services.wait()
            answers += [complete(port, model, prompt(1, 769), {"X-data-parallel-rank": rank}) for _ in range(2)]
            server.wait_quiet()
    assert answers[0][0] == 0 and answers[1][0] == 768 and answers[1] == answers[2]


def test_nixl_hands_over_and_kvkeep_caches_beside_it(folder, server):
    model = architectures.model("llama", folder)
    packages = [wheel_of(name, "1.5.2") for name in ("nixl", "nixl-cu13")]

    def engine(namespace):
        ours = connector(server.endpoint, namespace=namespace)
        transfer = together({"kv_connector": "NixlConnector", "kv_role": "kv_both"}, ours, policy="fail")
        loopback = {"UCX_TLS": "tcp,self", "UCX_NET_DEVICES": "lo", "VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1"}
        environment = loopback | {"VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_port())}
        before = functools.partial(in_vllm.add_packages, packages)
        return start(folder, "nixl", transfer, model=model, environment=environment, before=before)

    # Each has a namespace of its own, so that the decode engine cannot rely on the prefill engine's saves.
    with engine("prefill") as first, engine("decode") as second:
        first.call(settle), second.call(settle)
        handover = first.call(in_vllm.prefill, 1)
        assert handover["do_remote_prefill"] and "kvkeep_handover" not in handover
        # With this field, the answer would report the cached tokens of the prefill engine.
        del handover["remote_prefill_cached_tokens"]
        cached, _ = second.call(in_vllm.decode, 1, handover)
        assert cached >= in_vllm.LONG - 1 and not second.call(counters).get("loads")
        from_own_cache = first.call(ask, 1, length=in_vllm.LONG)
        first.call(settle)
        assert not second.call(counters)["unvouched_tokens"]
    for namespace in ("prefill", "decode"):
        with engine(namespace) as restarted:
            restarted.call(settle)
            assert restarted.call(ask, 1, length=in_vllm.LONG) == from_own_cache
    assert from_own_cache[0] == in_vllm.LONG // BLOCK * BLOCK


def test_the_tier_caches_nothing_for_unequal_pipeline_stages(folder, server):
    transfer = tier(server.endpoint, namespace="unequal")
    answers = []
    for _ in range(2):
        with start(folder, "unequal", transfer, **settings_of("unequal pipeline", folder)) as engine:
            engine.call(settle)
            answers.append(engine.call(ask))
            engine.call(settle)
    assert answers[0] == answers[1] and "unequal pipeline stages" in engine.log.read_text()


def test_a_session_of_a_hybrid_model_is_complete_and_survives_a_power_cut(folder, server):
    transfer = connector(server.endpoint, namespace="session", durable_sessions=True)
    settings = settings_of("gated delta", folder)
    with start(folder, "session", transfer, **settings) as engine:
        # The answer fills further blocks, after which vLLM keeps no state.
        engine.call(ask, 3, length=1020, session="ada")
        wait_until(lambda: engine.call(counters).get("sessions_appended"), 30, "the session is saved")
        assert not engine.call(counters).get("sessions_incomplete")
        from_own_cache = engine.call(ask, 3, length=1020)
    server.lose_power()
    server.start()
    with start(folder, "session", transfer, **settings) as engine:
        assert engine.call(ask, 3, length=1020) == from_own_cache and from_own_cache[0] > 0


@pytest.mark.parametrize(
    ("settings", "options", "reason"),
    [
        ({"enable_prefix_caching": False}, {}, "--enable-prefix-caching"),
        ({}, {"near": True}, "needs a KV cache of bfloat16"),
    ],
)
def test_a_configuration_that_cannot_work_runs_without_the_cache_and_says_why(
    folder, server, settings, options, reason
):
    with start(
        folder, "unsupported", connector(server.endpoint, **options), model=str(MODELS / "small"), **settings
    ) as engine:
        cached, tokens = engine.call(ask)
        assert engine.call(counters)["unshared_requests"]
    assert not cached and len(tokens) == in_vllm.NEW_TOKENS
    assert any("runs without external cache" in line and reason in line for line in engine.log.read_text().splitlines())
