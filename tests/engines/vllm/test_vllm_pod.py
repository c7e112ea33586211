"""`kvkeep serve` without sizes in a pod, whose /dev/shm outlasts its containers."""

import contextlib
import os
import sys

import kvkeep
import pytest
import vllm_on_cpu
from harness import BLOCK, HERE, MODELS, free_port, prompt, wait_until
from quick_engine import ENVIRONMENT
from services import complete, get
from testbed.pod import Container, PodMounts, may_mount

MODEL = str(MODELS / "small")
MIB = 1 << 20
TRAFFIC_MIB = (2200, 1100, 1100, 0)
"""What each container stores: the first more than /dev/shm holds, and the next ones enough to replace the whole cache."""


def container(pod, folder, port):
    """With a worker process, vLLM needs space in /dev/shm, as it does with several GPUs."""
    flags = f"--host 127.0.0.1 --port {port} --dtype float32 --enforce-eager --block-size {BLOCK} --max-model-len 2048"
    flags += " --max-num-seqs 4 --max-num-batched-tokens 2048"
    path = os.pathsep.join([str(vllm_on_cpu.folder_of(vllm_on_cpu.INSTALLED)), os.environ["PYTHONPATH"], str(HERE)])
    environment = ENVIRONMENT | {
        "VLLM_ENABLE_V1_MULTIPROCESSING": "1",
        "VLLM_WORKER_MULTIPROC_METHOD": "fork",
        "PYTHONPATH": path,
        "XDG_DATA_HOME": folder,
    }
    command = [sys.executable, "-m", "kvkeep", "serve", MODEL, *flags.split(), "--distributed-executor-backend", "mp"]
    return Container(pod, *command, environment=environment, log_file=folder / "container.log")


def fill(endpoint, mebibytes):
    """Stores as much as a few long prompts of a large model would."""
    groups = [kvkeep.Group(16, MIB)]
    layout = kvkeep.KvLayout("large", groups, dtype="bf16", memory_layout="l", hash_algorithm="h", tokens_per_block=16)
    blocks = [os.urandom(MIB)] * 8
    with kvkeep.Client(endpoint, liveness_timeout=60).namespace("traffic", layout, "weights") as namespace:
        assert namespace.ready(60)
        for _ in range(mebibytes // len(blocks)):
            keys = [os.urandom(32) for _ in blocks]
            wait_until(lambda keys=keys: is_stored(namespace, keys, blocks), 60, "a put finds room", 0.01)


def is_stored(namespace, keys, blocks):
    with contextlib.suppress(kvkeep.Error):
        namespace.put_from(keys, blocks)
    return namespace.lookup(keys).prefix_blocks == len(keys)


def test_a_pod_with_2_gib_of_dev_shm_starts_again_after_it_was_filled(folder):
    if not may_mount():
        pytest.skip("no right to mount a small file system")
    port = free_port()
    answers = set()
    with PodMounts("2g") as pod, container(pod, folder, port) as engine:
        pod.limit_memory(12 << 30)
        for start, traffic in enumerate(TRAFFIC_MIB):
            engine.start(wait=False)
            wait_until(
                lambda: engine.process.poll() is not None or get(f"{port}/health") is not None, 900, "a start", 1
            )
            assert engine.process.poll() is None, engine.log()[-4000:]
            answers.add(complete(port, MODEL, prompt(1, 10))[1])
            assert (
                "vllm:kvkeep_" in (metrics := get(f"{port}/metrics")) and "kvkeep_engine_without_cache" not in metrics
            )
            fill(f"unix:{folder}/kvkeep/kvkeepd.sock", traffic)
            print(f"start {start}: {pod.free_mib()} MiB of /dev/shm are free")
            assert 900 <= pod.free_mib() <= 1200
            engine.kill()
    assert len(answers) == 1
