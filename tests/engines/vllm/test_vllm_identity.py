"""What the table in test_changes.py does not show of vLLM's connector and tier: warnings, counters, sessions, adapters."""

import functools
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest
from changes import MISMATCH, RELEASE_0_3, in_vllm, released_package, variants, ways_of_vllm
from changes.in_vllm import LENGTH, ask, counters, empty_own_cache, settle
from changes.with_vllm import LORA, VISION
from connector_pair import ConnectorPair, request_of
from harness import BLOCK, MODELS, Server, connector, prompt, wait_until
from quick_engine import QuickEngine

STORED = LENGTH // BLOCK * BLOCK
both_ways = pytest.mark.parametrize("way", [connector, ways_of_vllm.tier], ids=["connector", "tier"])


class Engines:
    def __init__(self, folder):
        self.folder = folder
        self._count = 0
        self.server = Server(folder / "kvkeep", dram="256MiB", nvme="256MiB").start()

    def start(self, way=connector, options=None, **settings):
        self._count += 1
        return QuickEngine(self.folder / f"{self._count}.log", way(self.server.endpoint, **options or {}), **settings)

    def saved(self, engine, **asked):
        """Returns what the engine answers, after it has saved the blocks."""
        answer = engine.call(ask, **asked)
        engine.call(settle)
        self.server.wait_quiet()
        return answer


@pytest.fixture
def engines(folder):
    engines = Engines(Path(tempfile.mkdtemp(dir=folder)))
    yield engines
    engines.server.close()


def count(engine, name):
    found = engine.call(counters)
    return found.get(name, 0) + found.get(f"tier_{name}", 0)


def load_adapter(llm, *adapter, **more):
    from vllm.lora.request import LoRARequest

    assert llm.llm_engine.add_lora(LoRARequest(*adapter, **more))


def look_at_the_model(llm):
    return llm.apply_model(type)


def change_weights_during_a_load(llm):
    """Returns the tokens of a request whose blocks were on their way."""
    engine = llm.llm_engine
    engine.add_request("loading", {"prompt_token_ids": prompt(1, LENGTH)}, in_vllm.params())
    core = engine.engine_core.engine_core
    namespace = core.scheduler.connector._side._binding.namespace
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    worker = get_kv_transfer_group()._side
    # The result of the load stays in its queue.
    collect = worker._wait
    worker._wait = lambda *_: []
    while not worker._gets:
        assert not engine.step(), namespace.describe()["text"]
    in_vllm.change_weights(llm)
    worker._wait = collect
    while not (done := [out for out in engine.step() if out.finished]):
        pass
    return list(done[0].outputs[0].token_ids)


def add_requests_as_newer_releases_do():
    """For `before`. From 0.33, a tier is called under a lock. From 0.34, the scheduler lists a request afterwards."""
    from vllm.v1.core.sched.scheduler import Scheduler

    construct = Scheduler.__init__
    lock = threading.Lock()

    def constructed(self, *arguments, **more):
        construct(self, *arguments, **more)
        notify = self.connector.on_new_request

        def notify_first(request):
            del self.requests[request.request_id]
            assert lock.acquire(blocking=False), "this would be a deadlock"
            notify(request)
            lock.release()
            self.requests[request.request_id] = request

        self.connector.on_new_request = notify_first

    Scheduler.__init__ = constructed


@both_ways
def test_the_probe_runs_in_the_order_of_newer_releases(engines, way):
    with engines.start(way, before=add_requests_as_newer_releases_do) as engine:
        right = engines.saved(engine)[1]
    with engines.start(way, before=add_requests_as_newer_releases_do) as engine:
        assert engine.call(ask) == (STORED, right)
    assert "WARNING" not in "".join(line for line in engine.log.read_text().splitlines() if "kvkeep:" in line)


@both_ways
def test_a_mismatch_is_counted_and_nothing_is_saved(engines, way):
    with engines.start(way) as engine:
        right = engines.saved(engine)[1]
    blocks = engines.server.status()["blocks"]
    with engines.start(way, before=in_vllm.load_changed_weights) as engine:
        assert [engines.saved(engine, seed=seed)[0] for seed in (1, 2)] == [0, 0]
        assert count(engine, "probe_mismatches") == 1
    assert engine.log.read_text().count(MISMATCH) == 1
    assert engines.server.status()["blocks"] == blocks
    with engines.start(way) as engine:
        assert engine.call(ask) == (STORED, right)


def limit_positions():
    from vllm.model_executor.layers.rotary_embedding.base import RotaryEmbeddingBase

    compute = RotaryEmbeddingBase._compute_cos_sin_cache

    def limited(self):
        table = compute(self)
        table[129:] = table[128]
        return table

    RotaryEmbeddingBase._compute_cos_sin_cache = limited


@both_ways
def test_the_probe_notices_a_change_that_only_affects_late_positions(engines, way):
    with engines.start(way) as engine:
        engines.saved(engine)
    with engines.start(way, before=limit_positions) as engine:
        assert (engine.call(ask)[0], count(engine, "probe_mismatches")) == (0, 1)
    assert "near position" in engine.log.read_text()


def distances_of_a_window_and_a_temperature(llm):
    from vllm.model_executor.models.llama4 import Llama4Attention

    engine = llm.llm_engine.engine_core.engine_core.scheduler.connector._side._probe._engine
    (layer,) = llm.apply_model(lambda model: model.model.layers[0].self_attn)
    layer._get_attn_scale = functools.partial(Llama4Attention._get_attn_scale, layer)
    layer.attn_scale = 0.1

    def sketch(window, floor):
        layer.attn.sliding_window = window
        layer.floor_scale = floor
        return min(engine.probe_positions().late.items())[1]

    return [sketch(512, 256).distance(sketch(*changed)) for changed in ((512, 256), (513, 256), (512, 128))]


def test_the_probe_reads_windows_and_temperatures(engines):
    with engines.start() as engine:
        unchanged, *changed = engine.call(distances_of_a_window_and_a_temperature)
    assert unchanged == 0 and min(changed) > 0.02


def test_prompts_are_counted_while_the_server_has_never_answered(engines):
    engines.server.kill()
    with engines.start() as engine:
        right, _ = (engine.call(ask, seed) for seed in (1, 2))
        assert count(engine, "lookup_unreachable") == 2
        engines.server.start()
        wait_until(lambda: "connected to" in engine.log.read_text(), 30, "the engine finds the server")
        wait_until(lambda: engine.call(empty_own_cache) or engines.saved(engine) == (STORED, right[1]), 60, "a hit")


def test_dropping_the_blocks_helps_if_the_first_engine_was_the_wrong_one(engines):
    with engines.start(before=in_vllm.load_changed_weights) as engine:
        engines.saved(engine)
    engines.server.ctl("namespace", "drop-blocks", "--all", "--yes")
    with engines.start() as engine:
        cached, right = engines.saved(engine)
        engine.call(empty_own_cache)
        assert (cached, engine.call(ask)) == (0, (STORED, right))


@pytest.mark.parametrize(
    "settings",
    [
        {"tensor_parallel_size": 2, "distributed_executor_backend": "mp"},
        {"model": str(MODELS / "window")},
        {"dtype": "bfloat16", "kv_cache_dtype": "fp8"},
        {"max_num_batched_tokens": 24},
        {"speculative_config": {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_max": 3}},
    ],
    ids=["two ranks", "window", "fp8", "chunked", "speculation"],
)
@both_ways
def test_the_probe_passes_and_fails_in_other_deployments(engines, way, settings):
    if way is not connector and "model" in settings:
        pytest.skip("cpu_offload.py copies one group only")
    if "kv_cache_dtype" in settings and "avx512f" not in Path("/proc/cpuinfo").read_text():
        pytest.skip("vLLM has no FP8 cache on this processor")
    with engines.start(way, **settings) as engine:
        engines.saved(engine)
    with engines.start(way, **settings) as engine:
        assert engine.call(ask)[0] == STORED
    with engines.start(way, before=in_vllm.load_changed_weights, **settings) as engine:
        assert (engine.call(ask)[0], count(engine, "probe_mismatches")) == (0, 1)


@both_ways
def test_two_configurations_run_side_by_side(engines, way):
    yarn = {"hf_overrides": {"rope_parameters": variants.YARN}}
    with engines.start(way) as one, engines.start(way, **yarn) as other:
        first = [engines.saved(engine) for engine in (one, other)]
    assert [cached for cached, _ in first] == [0, 0] and first[0] != first[1]
    with engines.start(way, **yarn) as other, engines.start(way) as one:
        assert [engine.call(ask) for engine in (one, other)] == [(STORED, tokens) for _, tokens in first]


@both_ways
def test_an_unchanged_engine_keeps_the_namespace_and_the_hits_of_0_3(engines, way, folder):
    with engines.start(way, package=released_package(folder, RELEASE_0_3)) as engine:
        right = engines.saved(engine)[1]
    with engines.start(way) as engine:
        assert engine.call(ask) == (STORED, right)


def test_a_session_survives_the_upgrade_and_the_dropping_of_its_blocks(engines, folder):
    def session_has(blocks, tokens):
        found = engines.server.ctl("session", "list")["sessions"]
        return [(each["session_id"], each["blocks"], each["tokens"]) for each in found] == [("s", blocks, tokens)]

    with engines.start(package=released_package(folder)) as engine:
        wait_until(lambda: "connected to" in engine.log.read_text(), 30, "the release is registered")
        engines.saved(engine, session="s")
        wait_until(lambda: session_has(STORED // BLOCK, STORED), 30, "the release has stored the session")
    with engines.start() as engine:
        assert engines.saved(engine, session="s", length=LENGTH + 2 * BLOCK)[0] == STORED
        wait_until(
            lambda: session_has(STORED // BLOCK + 2, LENGTH + 2 * BLOCK + in_vllm.NEW_TOKENS),
            30,
            "the session continues",
        )
    engines.server.ctl("namespace", "drop-blocks", "--all", "--yes")
    assert session_has(STORED // BLOCK + 2, LENGTH + 2 * BLOCK + in_vllm.NEW_TOKENS)
    with engines.start() as engine:
        assert engines.saved(engine, session="s", length=LENGTH + 3 * BLOCK)[0] == 0
        wait_until(
            lambda: session_has(STORED // BLOCK + 3, LENGTH + 3 * BLOCK + in_vllm.NEW_TOKENS),
            30,
            "the session is computed again",
        )
    assert engines.server.ctl("session", "restore", "s")["blocks"] == STORED // BLOCK + 3


@both_ways
def test_an_adapter_keeps_its_blocks_through_the_upgrade_until_its_files_change(engines, folder, way):
    adapter = ("a", 1, str(variants.write_adapter(engines.folder / "adapter", 1)))
    with engines.start(way, package=released_package(folder), **LORA) as engine:
        wait_until(lambda: "connected to" in engine.log.read_text(), 30, "the release is registered")
        engines.saved(engine, adapter=adapter)
    for seed, cached in ((1, STORED), (2, 0)):
        variants.write_adapter(engines.folder / "adapter", seed)
        with engines.start(way, **LORA) as engine:
            assert engine.call(ask, adapter=adapter)[0] == cached


def test_an_adapter_is_shared_only_while_the_workers_are_known_to_have_its_files(engines):
    path = str(variants.write_adapter(engines.folder / "adapter", 1))
    adapter = ("a", 1, path)
    with engines.start(**LORA) as engine:

        def is_cached(seed):
            engines.saved(engine, seed=seed, adapter=adapter)
            engine.call(empty_own_cache)
            return engine.call(ask, seed, adapter=adapter)[0] > 0

        engine.call(load_adapter, *adapter)
        assert is_cached(1)
        variants.write_adapter(engines.folder / "adapter", 2)
        assert not is_cached(2) and not is_cached(1), "the workers still have version 1, or have just read version 2"
        assert engine.log.read_text().count("Unload it and load it again") == 1
        engine.call(load_adapter, *adapter, load_inplace=True)
        blocks = engines.server.status()["blocks"]
        engines.saved(engine, adapter=adapter, length=LENGTH + 4 * BLOCK)
        assert engines.server.status()["blocks"] == blocks, "these blocks continue those of version 1 in vLLM's cache"
        engine.call(empty_own_cache)
        assert engines.saved(engine, adapter=adapter)[0] == 0
        assert is_cached(1)
        assert count(engine, "errors") == 0


def chown(folder):
    for path in (folder, *folder.iterdir()):
        os.chown(path, -1, path.stat().st_gid)


def after_the_load(change, instance_suffix=""):
    """Makes the engine call `change` as soon as it has its weights."""
    from vllm.v1.worker.cpu_worker import CPUWorker

    load = CPUWorker.load_model

    def load_and_change(worker, *arguments, **more):
        load(worker, *arguments, **more)
        worker.vllm_config.instance_id += instance_suffix
        change()

    CPUWorker.load_model = load_and_change


def test_a_chown_keeps_the_cache_of_a_starting_engine_and_of_its_adapter(engines):
    model = shutil.copytree(MODELS / "small", engines.folder / "models/small")
    path = variants.write_adapter(engines.folder / "adapter", 1)
    adapter = ("a", 1, str(path))
    with engines.start(model=str(model), **LORA) as engine:
        answer = engines.saved(engine)[1]
        engines.saved(engine, adapter=adapter)
    before = functools.partial(after_the_load, functools.partial(chown, model))
    with engines.start(model=str(model), before=before, **LORA) as engine:
        assert engine.call(ask) == (STORED, answer)
        engine.call(load_adapter, *adapter)
        assert engine.call(ask, adapter=adapter)[0] == STORED
        chown(path)

        def is_cached():
            engine.call(empty_own_cache)
            return engine.call(ask, adapter=adapter)[0] == STORED

        wait_until(is_cached, 60, "the adapter's files were read again")


def test_weights_that_change_during_the_start_are_noticed_with_the_instance_id_of_ray(engines):
    model = shutil.copytree(MODELS / "small", engines.folder / "models/small")
    before = functools.partial(after_the_load, next(model.glob("*.safetensors")).touch, "_dp1")
    with engines.start(model=str(model), before=before) as engine:
        engines.saved(engine)
    assert "changed while the engine was starting" in engine.log.read_text()
    assert engines.server.status()["blocks"] == 0


@both_ways
def test_an_image_with_an_id_that_is_not_unique_is_not_shared(engines, folder, way):
    with engines.start(way, model=str(variants.vision_model(folder)), **VISION) as engine:
        for seed in (1, 2):
            engines.saved(engine, seed=seed, image="red", image_id="image-1")
        assert (engines.server.status()["blocks"], count(engine, "unshared_requests")) == (0, 2)
    assert engine.log.read_text().count("Send no `uuid` or a unique one") == 1


@both_ways
def test_only_calls_that_change_weights_end_the_sharing(engines, way):
    with engines.start(way) as engine:
        engines.saved(engine)
    with engines.start(way, distributed_executor_backend="mp") as engine:
        engine.call(look_at_the_model)
        engine.call(empty_own_cache)
        assert (engine.call(ask)[0], count(engine, "resets")) == (STORED, 0)
        engine.call(in_vllm.change_weights)
        assert count(engine, "resets") == 1


def test_a_load_that_is_running_when_the_weights_change_is_discarded(engines):
    with QuickEngine(engines.folder / "plain.log") as engine:
        engine.call(in_vllm.change_weights)
        right = engine.call(ask)[1]
    with engines.start() as engine:
        assert engines.saved(engine)[1] != right
        engine.call(empty_own_cache)
        assert engine.call(change_weights_during_a_load) == right


@both_ways
def test_dummy_weights_name_the_option_once(engines, way):
    with engines.start(way, load_format="dummy") as engine:
        engines.saved(engine)
    assert engine.log.read_text().count('The option "weights_id" names them') == 1
    assert engines.server.status()["blocks"] == 0


@pytest.fixture(scope="module")
def download(folder):
    """A model whose repository also has weights in formats that engines do not download."""
    name = "distilbert/distilgpt2"
    cache = folder / "hub"
    program = f"import huggingface_hub as h; h.snapshot_download('{name}', cache_dir='{cache}', allow_patterns=['config.json', 'model.safetensors'])"
    online = {key: value for key, value in os.environ.items() if not key.endswith("_OFFLINE")}
    if subprocess.run([sys.executable, "-c", program], env=online | {"DO_NOT_TRACK": "1"}, check=False).returncode:
        pytest.skip(f"{name} cannot be downloaded")
    return {"model": name, "before": functools.partial(in_vllm.use_hub_cache, cache), "max_model_len": 1024}


@both_ways
def test_a_download_from_the_hub_is_cached(engines, way, download):
    with engines.start(way, **download) as engine:
        right = engines.saved(engine)[1]
    with engines.start(way, **download) as engine:
        assert engine.call(ask) == (STORED, right)


def test_a_prompt_of_a_million_tokens_is_found(server):
    blocks = 1_000_000 // 16
    keys = [n.to_bytes(32, "little") for n in range(blocks)]
    pair = ConnectorPair(server.endpoint, part_bytes=256, tokens_per_block=16, max_blocks=blocks)
    assert [pair.serve(request_of(name, 1_000_001, keys)) for name in ("first", "second")] == [0, 1_000_000]
    pair.close()
