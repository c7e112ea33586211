"""`kvkeep serve`, with a program in vLLM's place that reports how it was started. tests/engines runs the real one."""

import argparse
import ast
import itertools
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import kvkeep
import pytest

REPORT = """
import asyncio, json, os, signal, sys, time, kvkeep

async def create_engine_config():
    if "--ctrl-c" in sys.argv:
        signal.raise_signal(signal.SIGINT)
    if "--loads-slowly" in sys.argv:
        time.sleep(10)
    if "--broken" in sys.argv or ("--use-replayssm" in sys.argv and "--kv-transfer-config" in sys.argv):
        raise ValueError("refused by vLLM, which takes no KV connector here")

def main():
    asyncio.run(create_engine_config())
    found = {"arguments": sys.argv[1:]}
    if "--kv-transfer-config" in sys.argv:
        found = {"arguments": sys.argv[1:-2], "transfer": json.loads(sys.argv[-1])}
    if allocator := os.environ.get("PYTORCH_CUDA_ALLOC_CONF"):
        found["allocator"] = allocator
    if arena := os.environ.get("ARENA"):
        found["allocated"] = sum(file.stat().st_blocks * 512 for file in os.scandir(arena))
    print(json.dumps(found))
    if "--crash" in sys.argv:
        raise RuntimeError("while serving")
"""


@pytest.fixture
def serve(tmp_path):
    (tmp_path / "vllm/entrypoints/cli").mkdir(parents=True)
    for package in ("vllm", "vllm/entrypoints", "vllm/entrypoints/cli"):
        (tmp_path / package / "__init__.py").touch()
    (tmp_path / "vllm/entrypoints/cli/main.py").write_text(REPORT)
    environment = {name: value for name, value in os.environ.items() if name != "KVKEEP_ENDPOINT"}
    environment |= {
        "PYTHONPATH": os.pathsep.join([str(tmp_path), str(Path(kvkeep.__file__).parents[1])]),
        "PATH": os.pathsep.join([str(Path(os.environ["KVKEEP_KVKEEPD"]).parent), os.environ["PATH"]]),
        "XDG_DATA_HOME": str(tmp_path),
    }

    def run(*arguments, **variables):
        command = [sys.executable, "-m", "kvkeep", "serve", *map(str, arguments)]
        variables = environment | variables
        return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120, check=False)

    return run


def started(done):
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize("kind", ["persistent", "durable"])
def test_one_command_starts_a_server_and_an_engine_and_prints_their_settings(serve, tmp_path, kind):
    done = serve("model", "--dram", "128MiB", "--port", "8001", "--nvme=256MiB", f"--{kind}", "--api-key", "s3cret")
    found = started(done)
    assert found["arguments"][:6] == ["serve", "model", "--port", "8001", "--api-key", "s3cret"]
    endpoint = f"local:{tmp_path}/kvkeep?dram=128MiB&nvme=256MiB"
    assert found["transfer"]["kv_connector_extra_config"] == {"endpoint": endpoint, f"{kind}_sessions": True}
    printed = "\n".join(done.stdout.splitlines()[:-1])
    assert "128 MiB of dram, 256 MiB of nvme" in printed and "vllm serve model --port 8001" in printed
    assert "s3cret" not in printed


def install_torch(folder, build):
    (folder / "torch").mkdir()
    (folder / "torch/__init__.py").touch()
    lines = (f"{kind}: Optional[str] = {'7.1' if kind == build else None!r}" for kind in ("cuda", "hip", "xpu"))
    (folder / "torch/version.py").write_text("\n".join(lines))


@pytest.mark.parametrize(("build", "platform"), [("hip", "ROCm"), ("xpu", "XPU")])
def test_gpus_without_cuda_get_the_tier(serve, tmp_path, build, platform):
    install_torch(tmp_path, build)
    endpoint = f"unix:{tmp_path}/none"
    done = serve("model", "--endpoint", endpoint, "--option=namespace=chat", "--option=block_size=64")
    transfer = started(done)["transfer"]
    extra = transfer["kv_connector_extra_config"]
    assert transfer["kv_connector"] == "OffloadingConnector" and 0 < extra.pop("cpu_bytes_to_use") <= 64 << 30
    tier = {"type": "KVKeepTier", "module_path": "kvkeep.connectors.vllm_tier", "endpoint": endpoint}
    tier |= {"namespace": "chat"}
    assert extra == {"spec_name": "TieringOffloadingSpec", "block_size": 64, "secondary_tiers": [tier]}
    assert f"on {platform}, KVKeep is a tier" in done.stdout and "X-Session-ID" not in done.stdout
    done = serve("model", "--endpoint", endpoint, "--kv-transfer-config.kv_connector=OffloadingConnector")
    assert "transfer" not in started(done) and "Add KVKeepTier" in done.stdout


def test_cuda_gets_the_connector(serve, tmp_path):
    install_torch(tmp_path, "cuda")
    done = serve("model", "--endpoint", f"unix:{tmp_path}/none", "--durable")
    assert started(done)["transfer"]["kv_connector"] == "KVKeepConnector"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--persistent"], "no sessions. Leave out --persistent"),
        (["--durable", "--conversations"], "no sessions. Leave out --durable"),
        (["--option=durable_sessions=true"], "no option durable_sessions"),
        (["--option=cpu_bytes_to_use=much"], "whole number"),
    ],
)
def test_what_the_tier_lacks_is_refused_before_a_server_starts(serve, tmp_path, arguments, message):
    install_torch(tmp_path, "hip")
    done = serve("model", *arguments)
    assert done.returncode == 1 and message in done.stderr and not (tmp_path / "kvkeep").exists()


def test_every_option_of_the_tier_can_be_given():
    from kvkeep._offloading import TIER_OPTIONS

    module = ast.parse((Path(kvkeep.__file__).parent / "connectors/vllm_tier/tier.py").read_text())
    tier = next(each for each in module.body if getattr(each, "name", "") == "KVKeepTier")
    constructor = next(each for each in tier.body if getattr(each, "name", "") == "__init__")
    names = {each.arg for each in constructor.args.kwonlyargs}
    assert names - {"endpoint", "backpressure_detector", "parent_ctx"} == TIER_OPTIONS


def integrated_gpu():
    driver = Path(os.environ["KVKEEP_KVKEEPD"]).with_name("libfake_cuda.so")
    return {"LD_PRELOAD": str(driver), "FAKE_CUDA_INTEGRATED": "1"}


def test_beside_an_integrated_gpu_the_arena_is_allocated_before_the_engine_starts(serve, tmp_path):
    done = serve("model", "--dram=128MiB", "--nvme=256MiB", ARENA=str(tmp_path / "kvkeep/dram"), **integrated_gpu())
    assert started(done)["allocated"] >= 120 << 20 and "allocated before the engine" in done.stdout


def test_only_an_integrated_gpu_makes_the_default_arena_small(monkeypatch):
    from kvkeep._serve import endpoint_of

    flags = argparse.Namespace(dram=None, nvme=None, endpoint=None, data_dir="/data")
    for name, value in integrated_gpu().items():
        monkeypatch.setenv(name, value)
    assert 64 <= int(re.fullmatch(r"local:/data\?dram=(\d+)MiB&ready=\1MiB", endpoint_of(flags))[1]) <= 4096
    monkeypatch.setenv("FAKE_CUDA_INTEGRATED", "0")
    assert endpoint_of(flags) == "local:/data"


def utilization_passed(serve, *flags, gpu_bytes=3 << 30, **variables):
    gpu = integrated_gpu() | {"FAKE_CUDA_INTEGRATED": "0", "FAKE_CUDA_MEM": str(gpu_bytes)}
    arguments = started(serve("model", "--dram=128MiB", "--nvme=off", *flags, **gpu | variables))["arguments"]
    return [value for flag, value in itertools.pairwise(arguments) if flag == "--gpu-memory-utilization"]


def test_the_utilization_is_lowered_only_if_page_locking_needs_it(serve):
    assert utilization_passed(serve) == ["0.58"]
    assert utilization_passed(serve, gpu_bytes=80 << 30) == []
    assert utilization_passed(serve, FAKE_CUDA_INTEGRATED="1") == []
    assert utilization_passed(serve, "--option=direct_copies=false") == []
    assert utilization_passed(serve, "--gpu-memory-utilization", "0.9") == ["0.9"]


@pytest.mark.parametrize(
    ("release", "flags", "needs", "passed"),
    [
        ("0.36.0", [], (2 << 30, 0.96), 0.96),
        ("0.36.1rc1", [], (5 << 30, 0.9), 0.9),
        ("0.36.0", [], (400 << 20, 0.98), None),
        ("0.36.0", ["--no-enable-extensible-kv-cache"], (2 << 30, 0.96), None),
        ("0.32.0", [], (2 << 30, 0.96), None),
        ("0.32.0", [], (7 << 30, 0.9), 0.9),
        ("0.36.0", ["--gpu_memory_util=1"], (7 << 30, 0.9), None),
        ("0.36.0", ["--device-memory-utilization", "1"], (7 << 30, 0.9), None),
        ("0.36.0", ["--kv-cache-memory", "10G"], (7 << 30, 0.9), None),
    ],
)
def test_the_utilization_never_exceeds_that_of_vllm_or_replaces_the_users(monkeypatch, release, flags, needs, passed):
    from kvkeep import _utilization

    monkeypatch.setattr(_utilization._hardware, "gpus", lambda: [{"integrated": False, "memory_bytes": 80 << 30}])
    # No test can start a server with an arena of this size.
    monkeypatch.setattr(_utilization._native, "_pinning_needs", lambda *_: needs)
    monkeypatch.setattr(_utilization.importlib.metadata, "version", lambda _: release)
    assert _utilization.lowered_for(kvkeep.Client("unix:/none"), ["model", *flags]) == passed


def test_the_users_own_connector_and_flags_are_kept(serve, tmp_path):
    theirs = {"kv_connector": "NixlConnector", "kv_role": "kv_producer"}
    flags = ["--shutdown_timeout=3", "--no-enable-prompt-tokens-details"]
    done = serve("model", "--endpoint", f"unix:{tmp_path}/none", "--kv_transfer_config", json.dumps(theirs), *flags)
    found = started(done)
    assert found["arguments"] == ["serve", "model", *flags] and "until the server answers" in done.stdout
    first, second = found["transfer"]["kv_connector_extra_config"]["connectors"]
    assert (first, second["kv_connector"], found["transfer"]["kv_role"]) == (theirs, "KVKeepConnector", "kv_producer")


@pytest.mark.parametrize(
    "given",
    [
        ["--kv-transfer-config", '{"kv_role": "kv_consumer", "engine_id": "left"}'],
        ["--kv-transfer-config.kv_role=kv_consumer", "--kv-transfer-config.engine_id", "left"],
    ],
)
def test_a_role_without_a_connector_applies_to_kvkeep(serve, tmp_path, given):
    transfer = started(serve("model", "--endpoint", f"unix:{tmp_path}/none", *given))["transfer"]
    assert transfer["kv_connector"] == "KVKeepConnector"
    assert (transfer["kv_role"], transfer["engine_id"]) == ("kv_consumer", "left")


def test_an_engine_with_events_is_told_what_a_router_needs(serve, tmp_path):
    flags = ["model", "--endpoint", f"unix:{tmp_path}/none", "--kv-events-config", "{}"]
    assert "add --enable-scale-out" in serve(*flags).stdout
    assert "add --enable-scale-out" not in serve(*flags, "--enable-scale-out").stdout


def test_models_for_which_vllm_refuses_the_connector_start_without_it(serve, tmp_path):
    (tmp_path / "config.json").write_text('{"model_type": "step5_vl"}')
    for arguments, reason in (
        (["stepfun-ai/Step-5-Preview"], "Step-5"),
        ([str(tmp_path)], "Step-5"),
        (["tencent/Hy4", "--speculative-config", '{"num_speculative_tokens":5,"method":"dfly"}'], "DFly"),
        (["tencent/Hy4", "--speculative-config.method=dfly"], "DFly"),
        (["model", "--kv-offloading-size", "4"], "--kv-offloading-size"),
    ):
        done = serve(*arguments, "--dram", "128MiB")
        assert started(done) == {"arguments": ["serve", *arguments]}
        assert "runs without external cache" in done.stdout and reason in done.stdout


def test_expandable_segments_are_turned_off_only_where_vllm_refuses_them(serve, tmp_path):
    flags = ["model", "--endpoint", f"unix:{tmp_path}/none"]
    given = "max_split_size_mb:64,expandable_segments:True"
    done = serve(*flags, PYTORCH_CUDA_ALLOC_CONF=given)
    assert started(done)["allocator"] == "max_split_size_mb:64,expandable_segments:False"
    assert "transfer" in started(done) and "so it is off" in done.stdout
    assert started(serve(*flags, "--enable-sleep-mode", PYTORCH_CUDA_ALLOC_CONF=given))["allocator"] == given


def test_a_refused_start_is_repeated_as_the_user_gave_it(serve):
    given = "expandable_segments:True"
    done = serve("model", "--use-replayssm", "--dram", "128MiB", "--nvme", "off", PYTORCH_CUDA_ALLOC_CONF=given)
    assert started(done) == {"arguments": ["serve", "model", "--use-replayssm"], "allocator": given}
    assert "refused by vLLM" in done.stderr and "runs without external cache" in done.stdout


@pytest.mark.parametrize(("flag", "starts"), [("--broken", 2), ("--crash", 1)])
def test_only_a_start_is_repeated_and_only_once(serve, tmp_path, flag, starts):
    done = serve("model", flag, "--endpoint", f"unix:{tmp_path}/none")
    assert (done.returncode, done.stderr.count("Traceback")) == (1, starts)


def test_an_interrupted_start_is_not_repeated(serve, tmp_path):
    # Tests that run in the background would pass on that they ignore the signal.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        done = serve("model", "--ctrl-c", "--broken", "--endpoint", f"unix:{tmp_path}/none")
    finally:
        signal.signal(signal.SIGINT, before)
    assert done.returncode == -signal.SIGINT and "without external cache" not in done.stdout


def test_a_connector_can_be_given_field_by_field(serve, tmp_path):
    fields = ["kv_connector=NixlConnector", "extra.size=4", "extra.backends+=UCX,GDS"]
    done = serve("model", "--endpoint", f"unix:{tmp_path}/none", *(f"--kv-transfer-config.{each}" for each in fields))
    theirs, _ = started(done)["transfer"]["kv_connector_extra_config"]["connectors"]
    assert theirs == {"kv_connector": "NixlConnector", "extra": {"size": 4, "backends": ["UCX", "GDS"]}}


def test_a_command_that_configures_kvkeep_itself_is_unchanged(serve):
    ours = {"kv_connector": "KVKeepConnector"}
    done = serve("model", "--kv-transfer-config", json.dumps(ours))
    assert started(done) == {"arguments": ["serve", "model"], "transfer": ours}


def test_the_server_keeps_running_while_the_engine_behind_a_gateway_loads(serve, tmp_path):
    done = serve("model", "--conversations", "--port=0", "--dram=64MiB", "--nvme=256MiB", "--loads-slowly")
    assert "vLLM has ended with the exit code 0" in done.stderr
    assert (tmp_path / "kvkeep/kvkeepd.log").read_text().count("kvkeepd ready") == 1


def test_a_gguf_model_stays_with_vllm_unless_conversations_are_asked_for(serve, tmp_path):
    flags = ["model.gguf", "--endpoint", f"unix:{tmp_path}/none"]
    assert started(serve(*flags))["arguments"][:2] == ["serve", "model.gguf"]
    assert "needs llama-server on the PATH" in serve(*flags, "--conversations", PATH=str(tmp_path)).stderr


def test_the_engine_starts_although_the_default_server_does_not(serve, tmp_path):
    (tmp_path / "kvkeep").write_text("not a folder")
    done = serve("model")
    assert "server does not start" in done.stdout
    # The connector starts the server as soon as that is possible.
    assert started(done)["transfer"]["kv_connector_extra_config"] == {"endpoint": f"local:{tmp_path}/kvkeep"}
    assert serve("model", "--option=persistent_sessions=true").returncode == 1


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "name a model"),
        (["model", "--option", "locality"], "NAME=VALUE"),
        (["model", "--dram", "lots"], "not a valid size"),
        (["model", "--endpoint", "127.0.0.1:1", "--dram", "1GiB"], "Leave out"),
        (["model", "--data-dir", "what?"], "question mark"),
        (["model", "--dram", "64MiB", "--nvme", "off", "--durable"], "needs a server with disk space"),
        (["model", "--kv-transfer-config", "{"], "not valid JSON"),
        (["model", "--durable", "--kv-transfer-config.kv_connector", "KVKeepConnector"], "configures KVKeep already"),
        (["--conversations"], "name a model"),
        (["model", "--database", "chats.db"], "need --conversations"),
        (["model", "--conversations", "--host", "0.0.0.0"], "Add --api-key"),
        (["model", "--conversations", "--port", "80000"], "from 0 to 65535"),
        (["model", "--conversations", "--api-key", ""], "--api-key needs a value"),
        (["model", "--conversations", "--api-key-file", os.devnull], "has no key"),
        (["model", "--conversations", "--ssl-cert-reqs=2"], "nothing like --ssl-cert-reqs"),
    ],
)
def test_wrong_flags_are_refused_before_the_engine_starts(serve, arguments, message):
    done = serve(*arguments)
    assert done.returncode == 1 and message in done.stderr and "Traceback" not in done.stderr


@pytest.mark.parametrize(
    "arguments",
    [
        ["--allow-origin", "https://a.example", "--allow-origin=app://b"],
        ["--cors-origins", "https://a.example,localhost,app://b"],
        ["--allowed-origins", '["https://a.example", "app://b"]'],
    ],
)
def test_the_origins_of_an_engine_go_to_the_gateway(arguments):
    from kvkeep._front import Command, Front

    engine = Command(["model", *arguments], {})
    assert Front.take_from(engine, []).flags[1:] == ["--allow-origin=https://a.example", "--allow-origin=app://b"]
    assert engine.arguments == ["model"]


def test_a_refused_size_is_explained_without_the_servers_log(serve):
    done = serve("model", "--dram=128MiB", "--nvme=900TiB")
    assert done.returncode == 1
    assert "does not start: nvme.bytes" in done.stderr
    assert "log_tail" not in done.stderr
