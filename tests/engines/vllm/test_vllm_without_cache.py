"""An engine that cannot use the cache says so in a metric, and ends if it was asked for sessions."""

import functools
import re

import psutil
import pytest
from changes.future_release import change
from changes.in_vllm import ask, counters, settle
from changes.ways_of_vllm import tier
from harness import BLOCK, MODELS, connector, prompt, wait_until
from quick_engine import QuickEngine
from services import Services, complete, get
from testbed import ROOT

SHORT = {"max_model_len": 4 * BLOCK, "max_num_batched_tokens": 4 * BLOCK}
LENGTH = 2 * BLOCK + 5
ALERTING = set(re.findall(r"(?:vllm:kvkeep|kvkeep_engine)_\w+", (ROOT / "ops/prometheus/alerts.yml").read_text()))
NO_IMPORT = functools.partial(change, "vllm", "-vllm.v1.core.kv_cache_utils:maybe_convert_block_hash")
NO_METHOD = functools.partial(change, "vllm", "-vllm.v1.engine.core:EngineCore.remove_lora")
NO_TIER = functools.partial(change, "vllm", "-vllm.v1.kv_offload.tiering.async_lookup:AsyncLookupManager")


def alerting(page):
    """Returns the metrics of this page that are above 0 and appear in an alert."""
    samples = re.findall(r"^([\w:]+)(?:{.*})? (\S+)$", page, re.MULTILINE)
    return {name for name, value in samples if name in ALERTING and float(value) > 0}


def page_after_a_request(llm):
    import prometheus_client

    ask(llm, length=LENGTH)
    settle(llm)
    return prometheus_client.generate_latest().decode()


def among_others(endpoint):
    inner = {"connectors": [connector(endpoint)]}
    return {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": inner}


def need_another_interface():
    """The check of an untested release then finds a difference in vLLM's source code."""
    from kvkeep.connectors import interfaces

    change("vllm")
    for way in ("vllm connector", "vllm tier"):
        interfaces.WAYS[way].reads["vllm.v1.request.Request"] = "gone"


def lose_the_weights():
    """As if the files had been replaced before the connector has read them."""
    from kvkeep.connectors.identity import Identity, Unknown

    def fail(_):
        raise Unknown("model.safetensors has changed")

    Identity.weights_digest = fail


@pytest.mark.parametrize(
    ("way", "settings", "metric"),
    [
        (connector, {"enable_prefix_caching": False}, "vllm:kvkeep_uncached_requests_total"),
        (connector, {"before": lose_the_weights}, "vllm:kvkeep_uncached_requests_total"),
        (tier, {"before": lose_the_weights}, "vllm:kvkeep_tier_uncached_requests_total"),
        (connector, {"before": NO_IMPORT}, "kvkeep_engine_without_cache"),
        (tier, {"before": NO_TIER}, "kvkeep_engine_without_cache"),
        (connector, {"before": NO_METHOD}, "vllm:kvkeep_uncached_requests_total"),
        (among_others, {"before": NO_METHOD}, "vllm:kvkeep_uncached_requests_total"),
        (tier, {"before": NO_METHOD}, "vllm:kvkeep_tier_uncached_requests_total"),
        (connector, {"before": need_another_interface}, "kvkeep_engine_without_cache"),
        (tier, {"before": need_another_interface}, "kvkeep_engine_without_cache"),
    ],
)
def test_an_engine_without_the_cache_has_a_metric_of_the_alert(server, tmp_path, way, settings, metric):
    with QuickEngine(tmp_path / "log", way(server.endpoint), **SHORT, **settings) as engine:
        assert wait_until(lambda: alerting(engine.call(page_after_a_request)), 60, metric) == {metric}


def test_requests_count_as_uncached_only_while_the_server_is_away(server, tmp_path):
    def grows():
        before = engine.call(counters)["uncached_requests"]
        engine.call(ask, next(seeds), length=LENGTH)
        return engine.call(counters)["uncached_requests"] > before

    seeds = iter(range(1, 1000))
    with QuickEngine(tmp_path / "log", connector(server.endpoint, durable_sessions=True), **SHORT) as engine:
        wait_until(lambda: not grows(), 60, "the engine uses the cache")
        server.kill()
        wait_until(grows, 60, "the outage is counted")
        server.start()
        wait_until(lambda: not grows(), 60, "the engine uses the cache again")


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"enable_prefix_caching": False}, "--enable-prefix-caching"),
        ({"load_format": "dummy"}, "weights of this engine are unknown"),
        ({"before": lose_the_weights}, "model.safetensors has changed"),
        ({"before": NO_METHOD}, "remove_lora"),
    ],
)
def test_an_engine_that_can_never_store_its_sessions_ends(server, tmp_path, settings, why):
    transfer = connector(server.endpoint, persistent_sessions=True)
    with (
        pytest.raises(AssertionError, match=f"cannot store the sessions that persistent_sessions asks for: .*{why}"),
        QuickEngine(tmp_path / "log", transfer, **SHORT, **settings) as engine,
    ):
        wait_until(lambda: not engine.call(ask, length=LENGTH), 60, "a request fails")


def test_kvkeep_serve_starts_an_engine_that_refuses_connectors_and_leaves_nothing_behind(server, tmp_path):
    """The refusal comes from another process, after the model was loaded, as vLLM's own for Whisper does."""
    with Services(tmp_path) as services:
        scheduler = ("--scheduler-cls", "refusing_scheduler.RefusingScheduler")
        port = services.engine(MODELS / "small", "--endpoint", server.endpoint, *scheduler)
        services.wait()
        assert complete(port, str(MODELS / "small"), prompt(1, LENGTH))[0] == 0
        assert alerting(get(f"{port}/metrics")) == {"kvkeep_engine_without_cache"}
        (command,) = (each for each in psutil.Process().children() if str(port) in each.cmdline())
        left = command.children(recursive=True)
        assert any("EngineCore" in each.name() for each in left)
        command.kill()
        wait_until(lambda: not any(map(is_alive, left)), 60, "all processes have ended")
    before, _ = (tmp_path / "service-0.log").read_text().split("this engine runs without external cache")
    assert "this scheduler takes no connector" in before


def is_alive(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
