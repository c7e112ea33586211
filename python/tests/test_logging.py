"""Warnings of the SDK and the GPU code reach the logger `kvkeep`. Each test has a process of its own."""

import os
import subprocess
import sys
from pathlib import Path

from conftest import Server

PRELUDE = """
import logging, os, select, sys, kvkeep
logging.basicConfig(stream=sys.stdout, format="%(name)s %(levelname)s %(message)s")
layout = kvkeep.KvLayout(
    "m", [kvkeep.Group(16, 4096)], dtype="bf16", memory_layout="l", hash_algorithm="h", tokens_per_block=16
)
ns = kvkeep.Client(sys.argv[1], liveness_timeout=10).namespace("logging", layout, "weights")
assert ns.ready(30)
"""


def logged(server: Server, program: str, **environment: str) -> list[str]:
    command = [sys.executable, "-c", PRELUDE + program, server.endpoint]
    environment = os.environ | environment
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


def test_refused_regions_work_and_cause_one_warning_that_a_forked_child_does_not_repeat(server: Server) -> None:
    program = """
regions = [kvkeep.Region(4096) for _ in range(70)]
assert all(ns.register_region(region) for region in regions[:64])
ns.submit_put([b"key"], [regions[64].slice(0, 4096)])
# The warning waits, because no call has returned since.
assert select.select([ns.event_fd()], [], [], 60)[0]
if (child := os.fork()) == 0:
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
assert ns.poll()[0].put_result.all_kept
assert all(ns.get_into([b"key"], [region.slice(0, 4096)]).all_hit for region in regions)
"""
    [line] = logged(server, program)
    assert line.startswith("kvkeep WARNING memory cannot be registered") and "limits.max_regions=64" in line


def test_a_slow_and_a_failed_gpu_are_logged(server: Server) -> None:
    program = """
import ctypes
memory = ctypes.create_string_buffer(4096)
ctypes.CDLL("libcuda.so.1").fake_cuda_adopt(ctypes.c_size_t(ctypes.addressof(memory)), ctypes.c_size_t(4096))
region = kvkeep.Gpu(0, staging_bytes=1 << 20, chunk_bytes=1 << 18).region(ctypes.addressof(memory), 4096)
assert ns.put_from([b"gpu"], [bytes(4096)]).all_kept
assert not ns.get_into([b"gpu"], [region.slice(0, 4096)]).all_hit
"""
    driver = str(Path(os.environ["KVKEEP_KVKEEPD"]).with_name("libfake_cuda.so"))
    faults = {"FAKE_CUDA_FAIL": "cuMemHostRegister_v2:1:1,copy:1:700", "KVKEEP_CUDA_AVOID": "batch,strided,kernel"}
    lines = logged(server, program, LD_PRELOAD=driver, **faults)
    beginnings = ["WARNING host memory is not registered", "WARNING blocks are copied in pieces", "ERROR the GPU has"]
    assert all(line.startswith(f"kvkeep {b}") for line, b in zip(lines[:3], beginnings, strict=True))
