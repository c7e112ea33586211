"""The planner's bytes against those that the connector stores, with the layers that vLLM declares for a config.json."""

import json
import math
import multiprocessing
import pickle
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from random import Random

import declared_layers
import pace_rig
import pytest
from kvkeep.connectors import versions
from pace import planned
from pace.cases import OFFLINE
from pace.rig import Rig
from pace.specs import ANSWER, LLAMA_8B
from pace.stores import connector, wait_for_saves
from pace.workloads import text
from random_models import families
from sources import KEPT, wheel_of
from testbed import seeds

TOLERANCE = 0.05
OLDER_DEFAULT_BLOCK = 16
DEFAULT_BLOCK = 64
SHORTEST_DOCUMENT = 1500
MIN_ENGINE_TOKENS = 8192
WITH_FP8 = ("llama", "qwen3_moe", "gpt_oss", "deepseek_v3", "glm_moe_dsa", "qwen3_5_text", "nemotron_h")


@pytest.fixture(scope="module")
def h100(tmp_path_factory):
    environment = OFFLINE | {"VLLM_CACHE_ROOT": str(tmp_path_factory.mktemp("vllm"))}
    arguments = (wheel_of("vllm", versions.TESTED["vllm"][-1]), KEPT / "bytecode", environment)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), declared_layers.prepare, arguments) as process:
        yield lambda *call: process.submit(*call).result()


@pytest.fixture(scope="module")
def cases():
    started = pace_rig.cases()
    yield started
    started.close()


def extended(prompt, random, tokens):
    """A prompt that ends exactly with a block can get a second checkpoint. The planner disregards that rare case, as
    many traces have only rounded lengths, but it would be too much among a few requests."""
    longer = prompt + text(random, tokens)
    return longer if len(longer) % DEFAULT_BLOCK else longer[:-1]


def workload(random, block_tokens):
    """Returns prompts with the lengths of their answers: a chat, and three questions on one document.

    With recurrent states a block can have thousands of tokens, and the texts grow so that something is stored."""
    scale = math.ceil(block_tokens / SHORTEST_DOCUMENT)
    document = text(random, scale * random.randint(SHORTEST_DOCUMENT, 3000))
    chat = []
    requests = []
    for answer in (random.randint(1, 80), random.randint(1, 300), 1):
        chat = extended(chat, random, scale * random.randint(200, 1800))
        requests += [(chat, answer), (extended(document, random, random.randint(100, 900)), 1)]
        chat = chat + [ANSWER] * answer
    return requests


def stored_bytes(declared, ranks, requests):
    from pace import core, workers

    def configure(*arguments, usual=core._config):
        config = usual(*arguments)
        cache = config.cache_config
        steps = config.scheduler_config
        cache.cache_dtype = declared.cache_dtype
        cache.mamba_block_size = declared.block_tokens
        steps.max_num_batched_tokens = steps.max_num_scheduled_tokens = max(512, declared.block_tokens)
        cache.num_gpu_blocks_override = None
        return config

    def in_server():
        return sum(namespace["dram_bytes"] for namespace in rig.server.ctl("namespace", "list")["namespaces"])

    layers = pickle.loads(declared.layers)
    # Blocks of a few tokens belong to short windows, which live for two steps.
    token_bytes = sum(layer.spec.page_size_bytes // max(layer.spec.block_size, 32) for layer in layers.values())
    # The rig rounds the engine's length down to whole blocks.
    longest = max(len(prompt) + answer for prompt, answer in requests)
    engine_tokens = max(MIN_ENGINE_TOKENS, longest) + declared.block_tokens
    core._config = configure
    workers.Worker.get_kv_cache_layer_configs = lambda _: layers
    workers.Worker.get_supported_kv_cache_layouts = lambda _: ["BLHNC"]
    workers.Worker.set_mamba_block_size = lambda *_: None
    workers.Worker.determine_available_memory = lambda _: 3 * engine_tokens * token_bytes
    model = replace(LLAMA_8B, ranks=ranks, block_tokens=declared.block_tokens)
    rig = Rig(model, measures=True, tick=0.01, piece_blocks=128)
    rig.start_server(192 << 20)
    engine = rig.engine_with(connector(rig.server.endpoint, always_load=True), engine_tokens)
    rig.machine.set_speed(None)
    wait_for_saves(engine, engine.core.scheduler.block_size)
    before = in_server()
    for prompt, answer in requests:
        engine.add(prompt, answer)
        # Each hit comes from the server. After one in vLLM's own cache, there can be fewer checkpoints than planned.
        engine.forget()
    assert not engine.counters["errors"]
    return in_server() - before


def compare(family, model, ranks, bits, requests_for, h100, cases, tmp_path):
    """Returns the planned bytes and parameters as multiples of the true ones. `requests_for` takes a block's tokens."""
    (name, fields) = model
    fields = fields | {"architectures": [name if "For" in name else f"{name}ForCausalLM"], "dtype": "bfloat16"}
    h100(declared_layers.write_config, tmp_path, family, fields)
    declared = h100(declared_layers.declare, tmp_path, ranks, "fp8" if bits == 8 else "auto")
    requests = requests_for(declared.block_tokens)
    stored = cases.start(stored_bytes, declared, ranks, requests)
    parameters = (declared if ranks == 1 else h100(declared_layers.declare, tmp_path, 1, "auto")).parameters

    settings = {"engine.gpus": ranks, "model.kv_bits": bits, "engines": 1}
    settings |= dict.fromkeys(("gpu.memory", "dram", "nvme"), "1T")
    rows = [{"prompt_token_ids": prompt, "output_length": answer} for prompt, answer in requests]
    flags = ("--model", str(tmp_path), "--policy", "lru")
    plan = planned.plan(rows, settings, *flags)
    # The guide asks users of this release to set its default.
    if plan["engine.block"] == OLDER_DEFAULT_BLOCK:
        plan = planned.plan(rows, settings | {"engine.block": DEFAULT_BLOCK}, *flags)
    assert plan["engine.block"] == declared.block_tokens, json.dumps(fields)
    ratio = plan["tokens.written"] * plan["model.token_bytes"] * plan["model.stored_ratio"] / stored.result()
    weights = plan["model.weight_bytes"] / 2 / parameters
    print(f"\n{family}, {ranks} ranks, {bits} bits: {ratio:.3f} of the stored bytes, {weights:.3f} of the parameters")
    return ratio, weights


@pytest.mark.parametrize("seed", seeds(1))
@pytest.mark.parametrize("family", families(Random(0)))
def test_the_plan_has_the_bytes_that_the_connector_stores(family, seed, h100, cases, tmp_path):
    random = Random(f"{family} {seed}")
    model = families(random)[family]
    ranks = random.choice((1, 2, 4))
    bits = random.choice((8, 16)) if family in WITH_FP8 else 16
    ratios = compare(family, model, ranks, bits, partial(workload, random), h100, cases, tmp_path)
    assert ratios == pytest.approx((1, 1), abs=TOLERANCE), json.dumps(model)


@pytest.mark.parametrize("seed", seeds(1))
def test_the_plan_has_the_bytes_of_blocks_with_thousands_of_tokens(seed, h100, cases, tmp_path):
    random = Random(seed)
    name, fields = families(random)["nemotron_h"]
    model = (name, fields | {"mamba_num_heads": 32, "num_key_value_heads": 1, "head_dim": 128})

    def requests_for(block_tokens):
        assert block_tokens > MIN_ENGINE_TOKENS / 2
        return workload(random, block_tokens)

    ratio, _ = compare("nemotron_h", model, 1, 8, requests_for, h100, cases, tmp_path)
    assert ratio == pytest.approx(1, abs=TOLERANCE)


@pytest.mark.parametrize("beyond", [0, 1, 2])
@pytest.mark.parametrize("family", ["gpt_oss", "lfm2"], ids=["windows", "states"])
def test_the_plan_has_the_checkpoints_of_an_answer_that_ends_near_a_block(family, beyond, h100, cases, tmp_path):
    random = Random(0)
    model = families(random)[family]
    prompt = text(random, 1000)
    answer = 1024 + beyond - len(prompt)
    requests = [(prompt, answer), (prompt + [ANSWER] * answer + text(random, 2000), 1)]
    ratio, _ = compare(family, model, 1, 16, lambda _: requests, h100, cases, tmp_path)
    assert ratio == pytest.approx(1, abs=0.001)
