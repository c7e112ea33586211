"""The layout that the connector requests, the copies that follow from it, and the blocks of earlier releases."""

import argparse
import importlib
import itertools
import json
import os
import sys
import types

import pytest
import torch
from changes import RELEASE, RELEASE_0_3, released_package
from extensible_vllm import ExtensibleEngine, FlashAttentionBackend, FullSizeEngine
from fake_gpu import _driver as driver
from gpu_deployments import ENDPOINT, HYBRID, PATIENT, PLAIN, full, heads, window
from harness import prompt, wait_until
from kvkeep import _serve
from kvkeep.connectors import gpu
from kvkeep.connectors.vllm.worker import WorkerSide
from modelless_vllm import ModellessEngine
from testbed import Kvkeepd, sizes
from vllm import envs
from vllm.v1.kv_cache_interface import KVQuantMode
from vllm.v1.kv_cache_layout import KVCacheLayout

RELEASES = {"0.2.0": RELEASE, "0.3.0": RELEASE_0_3, "0.4.0": "0875dbd3"}
os.environ["VLLM_ALLOW_LONG_MAX_MODEL_LEN"] = "1"


def transfer_of_serve(namespace, *for_vllm):
    parser = argparse.ArgumentParser()
    _serve.add_flags(parser)
    options = PATIENT | {"namespace": namespace}
    flags = parser.parse_args([f"--option={name}={value}" for name, value in options.items()])
    return json.loads(_serve.launch_of(flags, ENDPOINT, for_vllm).arguments[-1])


def start(transfer, layers, kind=ExtensibleEngine, stages=1, variable=None, **settings):
    named = [
        {f"model.layers.{stage * len(layers) + n}.attn": layer for n, layer in enumerate(layers)}
        for stage in range(stages)
    ]
    envs.disable_envs_cache()
    with pytest.MonkeyPatch.context() as patch:
        if variable:
            patch.setenv("VLLM_KV_CACHE_LAYOUT", variable)
        engine = kind(transfer, named, **{"blocks": 600} | settings)
    connectors = [engine.core.scheduler.connector, *(worker.connector for worker in engine.core.model_executor.workers)]
    sides = [getattr(each, "_connectors", [each])[-1]._side for each in connectors]
    wait_until(lambda: all(side._binding.is_ready for side in sides), 60, "all processes are connected")
    return engine


def copies():
    """Each entry of a batch counts, and so does each launch of the kernel."""
    kinds = (b"cuMemcpyAsync", b"cuMemcpy2DAsync_v2", b"batched copy", b"cuLaunchKernel")
    return sum(map(driver.fake_cuda_calls, kinds))


@pytest.mark.parametrize(("layers", "ranks"), [(32, 1), (80, 4)], ids=["8B", "70B"])
def test_8000_tokens_take_at_most_1000_copies_for_each_rank(layers, ranks):
    spec = heads(count=8 // ranks, size=128)
    transfer = transfer_of_serve(f"{layers} layers")
    settings = {"kind": FullSizeEngine, "tp": ranks, "blocks": 27_000, "length": 8192}

    def check(engine, cached):
        before = copies()
        assert engine.generate([prompt(1, 8001)], tokens=1) == [cached]
        for_each_rank = (copies() - before) / ranks
        print(f"{layers} layers, {engine.layout}, {'load' if cached else 'save'}: {for_each_rank} copies for each rank")
        assert 0 < for_each_rank <= 1000
        assert engine.compared_bytes == cached // 16 * spec.page_size_bytes * layers * ranks
        assert sum(abs(a - b) == 1 for a, b in itertools.pairwise(engine.last_table)) < 100, "the pool is scattered"
        engine.forget()

    with start(transfer, [full(spec)] * layers, **settings) as engine:
        assert engine.layout == "BLNHC"
        engine.age_pool(5000)
        check(engine, 0)
        check(engine, 8000)
    with start(transfer, [full(spec)] * layers, variable="LBNHC", **settings) as engine:
        assert engine.layout == "LBNHC"
        engine.age_pool(5000)
        check(engine, 8000)


def test_a_worker_page_locks_the_arena_before_it_serves(request, monkeypatch):
    register = WorkerSide.register
    pinned = []

    def noting(side, placement, *more):
        register(side, placement, *more)
        pinned.append(placement.memory._gpu._gpu.pinned_bytes)

    monkeypatch.setattr(WorkerSide, "register", noting)
    # The GPUs of the other tests serve already.
    monkeypatch.setattr(gpu, "_open", gpu._open.__wrapped__)
    transfer = transfer_of_serve("pinned")
    server = Kvkeepd("--listen", "127.0.0.1:0", *sizes("64MiB", None)).start_or_close()
    request.addfinalizer(server.close)
    for is_direct, cached in ((False, 0), (True, 256)):
        transfer["kv_connector_extra_config"] |= {"endpoint": server.endpoint, "direct_copies": is_direct}
        with start(transfer, PLAIN) as engine:
            assert engine.generate([prompt(1, 260)]) == [cached]
    assert pinned[0] == 0 < pinned[1]


def backend(**answers):
    methods = {name: staticmethod(lambda *_, answer=answer: answer) for name, answer in answers.items()}
    return {"backend": type("Backend", (FlashAttentionBackend,), methods)}


def supporting(*names):
    return backend(supported_kv_cache_layouts=tuple(KVCacheLayout[name] for name in names))


def quantized(mode, **more):
    return [full(heads(dtype=torch.uint8, kv_quant_mode=mode, **more))] * 4


SPLIT = backend(get_supported_kernel_block_sizes=[16]) | {"split": 2}
ENGINES = {
    "plain": (PLAIN, {}, "LBNHC", "BLNHC"),
    "ranks and stages": (PLAIN, {"tp": 2, "stages": 2}, "LBNHC", "BLNHC"),
    "heads first": (PLAIN, supporting("LBHNC", "BLHNC"), "LBHNC", "BLHNC"),
    "fp8": (quantized(KVQuantMode.FP8_PER_TENSOR), {"cache_dtype": "fp8"}, "LBNHC", "BLNHC"),
    "windows": ([*PLAIN[:2], *[window(heads(), 64)] * 5], {}, "LBNHC", "BLNHC"),
    "two shapes of one size": ([full(heads()), full(heads(count=2, size=32))] * 2, {}, "LBNHC", "BLNHC"),
    "chosen by the user": (PLAIN, {"variable": "BLNHC"}, "BLNHC", "BLNHC"),
    "chosen by the backend": (PLAIN, supporting("BLNHC", "LBNHC"), "BLNHC", "BLNHC"),
    "only with other pages": (PLAIN, supporting("LBNHC", "BLHNC"), "LBNHC", "LBNHC"),
    "split blocks": ([full(heads(32))] * 4, SPLIT, "LBNHC", "LBNHC"),
    "pages of two sizes": ([full(heads()), window(heads(size=32), 64)] * 4, {}, "LBNHC", "LBNHC"),
    "scales in pages": (quantized(KVQuantMode.INT8_PER_TOKEN_HEAD, state_content_bytes=40), {}, "LBNHC", "LBNHC"),
    "recurrent state": (HYBRID, backend(get_name="GDN_ATTN"), "LBNHC", "LBNHC"),
}
"""Layers, settings, the layout with earlier releases, and that with this one."""


@pytest.fixture(scope="module")
def released_connector(request, tmp_path_factory):
    """Returns the name of the module with a release's connector."""
    commit = RELEASES[request.param]
    name = f"kvkeep.connectors_{commit}"
    sys.modules[name] = types.ModuleType(name)
    sys.modules[name].__path__ = [str(released_package(tmp_path_factory.getbasetemp(), commit) / "kvkeep/connectors")]
    importlib.import_module(f"{name}.gpu").number_of = lambda device: 0
    return f"{name}.vllm"


@pytest.mark.parametrize(
    ("released_connector", "name"),
    [("0.3.0", "plain"), ("0.3.0", "windows"), *(("0.4.0", name) for name in ENGINES)],
    indirect=["released_connector"],
)
def test_the_blocks_of_a_release_come_back_with_unchanged_flags(released_connector, name):
    layers, settings, former_layout, layout = ENGINES[name]
    transfer = transfer_of_serve(f"{name} {released_connector}")
    with start(transfer | {"kv_connector_module_path": released_connector}, layers, **settings) as engine:
        assert type(engine.core.scheduler.connector).__module__.startswith(released_connector)
        assert engine.layout == former_layout
        assert engine.generate([prompt(1, 260)]) == [0]
    with start(transfer, layers, **settings) as engine:
        assert engine.layout == layout
        assert engine.generate([prompt(1, 260)]) == [256]
        assert engine.compared_bytes > 0


@pytest.mark.parametrize("released_connector", ["0.2.0"], indirect=True)
def test_a_namespace_without_an_identity_is_inherited(released_connector):
    """That release needs a KV cache in one allocation."""
    transfer = transfer_of_serve("inherited")
    layers = {f"model.layers.{n}.attn": layer for n, layer in enumerate(PLAIN)}
    with ModellessEngine(transfer | {"kv_connector_module_path": released_connector}, [layers], blocks=600) as old:
        wait_until(lambda: old.core.reset_prefix_cache() and old.generate([prompt(1, 260)]) == [256], 60, "it is saved")
    with start(transfer, PLAIN) as engine:
        assert (engine.layout, engine.generate([prompt(1, 260)])) == ("BLNHC", [256])
        assert engine.compared_bytes > 0


def test_pages_in_another_order_are_not_shared():
    for layout, settings in {"BLNHC": {}, "BLHNC": supporting("LBHNC", "BLHNC")}.items():
        with start(transfer_of_serve("orders"), PLAIN, **settings) as engine:
            assert (engine.layout, engine.generate([prompt(1, 260)])) == (layout, [0])


def test_no_layout_is_requested_beside_another_connector():
    theirs = json.dumps(transfer_of_serve("theirs"))
    with start(transfer_of_serve("ours", "--kv-transfer-config", theirs), PLAIN) as engine:
        assert engine.layout == "LBNHC"


def test_the_engine_starts_if_its_backend_cannot_be_examined():
    with start(transfer_of_serve("unknown"), PLAIN, **backend(get_supported_kernel_block_sizes=None)) as engine:
        assert engine.layout == "LBNHC"
