"""The programs for GPUs that need PyTorch. Memory of the CPU counts as memory of a GPU (fake_gpu.py).

KVKEEP_TEST_GPU=1 ops/dev/run tests/engines/common/test_gpu.py
"""

import contextlib
import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import NEW_TOKENS, PROMPTS
from harness import BLOCK, KVKEEPD, ON_DEVICE, Engine, Server, connector, prompt, wait_until
from test_suites import run_with_vllm

if ON_DEVICE:
    import fake_gpu  # noqa: F401

pytestmark = pytest.mark.skipif(not ON_DEVICE, reason="KVKEEP_TEST_GPU is not set")
ROOT = Path(__file__).parents[3]


def program(path: str):
    """Imports a program of this repository."""
    spec = importlib.util.spec_from_file_location(Path(path).stem, ROOT / path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_the_example_gets_the_same_bytes_after_its_node_was_killed(tmp_path, capsys, monkeypatch):
    example = program("python/examples/gpu_blocks.py")
    monkeypatch.setattr(example, "DEVICE", "cpu")
    monkeypatch.setattr(sys, "argv", ["gpu_blocks.py", str(tmp_path)])
    with pytest.raises(SystemExit) as end:
        example.main()
    out = capsys.readouterr().out
    print(out)
    assert not end.value.code
    for line in ("put      32 durable blocks", "kill -9", "get      32 blocks", "0 of them with wrong bytes"):
        assert line in out


def test_vllm_finds_its_blocks_in_gpu_memory_after_a_restart(folder, server, plain):
    agent = subprocess.Popen(
        [Path(KVKEEPD).with_name("kvkeep-agent"), "serve", "--gpu-bytes", "1GiB", "--endpoint", server.endpoint],
        env=os.environ | {"LD_PRELOAD": os.environ["KVKEEP_TEST_CUDA"]},
        stdout=subprocess.PIPE,
        text=True,
    )
    assert any("is ready" in line for line in agent.stdout)
    cached, length = [], PROMPTS[1]
    try:
        for n in range(2):
            engine = Engine("small", connector(server.endpoint), log=folder / f"engine-{n}.log").start()
            try:
                engine.warm_up()
                answer = engine.generate(prompt(1, length), NEW_TOKENS)
            finally:
                engine.close()
            assert answer["tokens"] == plain.tokens("small", 1)
            cached.append(answer["cached"])
        assert cached == [0, (length - 1) // BLOCK * BLOCK]

        def hits() -> float:
            return sum(value for name, value in server.metrics().items() if name.startswith("kvkeep_gpu_hit_parts_total"))

        wait_until(lambda: hits() >= length // BLOCK - 1, 30, "the blocks came from GPU memory")
    finally:
        agent.terminate()
        agent.wait(30)


@pytest.mark.parametrize("suite", ["gpu_deployments", "recipes"])
def test_deployments_that_need_a_gpu_get_every_byte_back(server, tmp_path, monkeypatch, suite):
    # A copy must be able to outlast a step.
    monkeypatch.setenv("FAKE_CUDA_DELAY_US", "30000" if suite == "gpu_deployments" else "200")
    run_with_vllm("0.35.0", ROOT / f"tests/engines/support/suites/{suite}.py", "fake_gpu", tmp_path, server)


def test_vllms_default_allocation_takes_few_copies(folder, tmp_path, monkeypatch):
    monkeypatch.setenv("FAKE_CUDA_DELAY_US", "0")
    with contextlib.closing(Server(folder / "copies", dram="6GiB", nvme="off").start()) as server:
        run_with_vllm("0.35.0", ROOT / "tests/engines/support/suites/gpu_copies.py", "fake_gpu", tmp_path, server)


def test_the_benchmark_runs_its_workloads_in_vllm():
    printed = subprocess.check_output([sys.executable, ROOT / "bench/gpu/paced.py"], text=True, timeout=1800)
    assert '"table": "traffic"' in printed and '"table": "hits"' in printed
