"""Runs tests of other projects on KVKeep without changes: LMCache's tests of L2 adapters, its `bench l2`, and vLLM's tests of a tier.

The tests come from the source packages of the pinned releases, and are not in this repository. support/suites has a plug-in for each suite, with
the tests that do not pass.
"""

from __future__ import annotations

import importlib.metadata
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from harness import HERE
from kvkeep.connectors import versions
from sources import KEPT, source_of


def run_suite(test: Path, plug_in: str, folder: Path, *path: Path, **environment: str) -> None:
    """Runs a suite in its own process, because the plug-in replaces modules. `path`: folders with packages that replace installed ones."""
    shutil.copy(test, folder)
    path = os.pathsep.join([*map(str, path), str(HERE), str(HERE / "suites"), os.environ["PYTHONPATH"]])
    pytest_ = f"-m pytest --noconftest -p no:cacheprovider -p {plug_in} --tb=short -q -rfExX"
    done = subprocess.run(
        [sys.executable, *pytest_.split(), test.name],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": path} | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=900,
    )
    print(f"\n{test.name}: {done.stdout.splitlines()[-1]}")
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize("params", [{}, {"weights_id": "weights 1", "allow_delete": True}], ids=["default", "shared"])
def test_lmcaches_tests_of_an_l2_adapter(server, tmp_path, params):
    test = source_of("lmcache", importlib.metadata.version("lmcache")) / "tests/v1/distributed/test_mock_l2_adapter.py"
    params = {"endpoint": server.endpoint, "weights_id": None} | params
    run_suite(test, "lmcache_l2", tmp_path, KVKEEP_TEST_PARAMS=json.dumps(params))


def run_with_vllm(version: str, test: Path, plug_in: str, folder: Path, server) -> None:
    """Runs a suite with vLLM's own code of a release, which needs no compiled module here."""
    # Python needs minutes to import vLLM without its compiled bytecode.
    bytecode = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(KEPT / "bytecode")}
    how = {"KVKEEP_TEST_ENDPOINT": server.endpoint, "VLLM_TARGET_DEVICE": "cpu"} | bytecode
    run_suite(test, plug_in, folder, source_of("vllm", version), **how)


@pytest.mark.parametrize("version", versions.TESTED["vllm"])
def test_vllms_tests_of_a_tier(server, tmp_path, version):
    test = source_of("vllm", version) / "tests/v1/kv_offload/tiering/test_fs_tier.py"
    run_with_vllm(version, test, "vllm_tier", tmp_path, server)


@pytest.mark.parametrize("version", versions.TESTED["vllm"])
def test_vllms_decoder_reads_the_events_for_routers(server, tmp_path, version):
    run_with_vllm(version, HERE / "suites/router_events.py", "announcing", tmp_path, server)


@pytest.mark.parametrize("is_private", [False, True], ids=["running server", "private server"])
def test_lmcaches_bench_stores_and_loads_everything(server, tmp_path, is_private):
    """Uses only an endpoint, like a new user."""
    endpoint = f"local:{tmp_path}?dram=256MiB&nvme=256MiB&idle=1" if is_private else server.endpoint
    adapter = {
        "type": "plugin",
        "module_path": "kvkeep.connectors.lmcache",
        "class_name": "KVKeepAdapter",
        "adapter_params": {"endpoint": endpoint},
    }
    bench = "bench l2 --num-keys 32 --data-size-kb 256 --rounds 3 --lookup-max-hit-rate 1 --no-skip-verify --l2-adapter"
    done = subprocess.run(
        [sys.executable, "-m", "lmcache.cli.main", *bench.split(), json.dumps(adapter)],
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    # One round for the warm-up, and three others.
    for what in ("success_keys", "found", "loaded"):
        assert re.findall(rf"{what}=(\d+)/32", done.stdout) == ["32"] * 4, done.stdout
    assert "All 32 keys data verified OK" in done.stdout
