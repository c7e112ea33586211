"""`kvkeep check`, with the steps that need no PyTorch. tests/engines/common/test_check_steps.py runs the others."""

import json
import os
import re
import shutil
import signal
from pathlib import Path

import pytest
from kvkeep._check import cards, job
from testbed import eventually, program
from testbed.check import Check

DECLARATIONS = Path(__file__).parents[2] / "gpu-agent/src/cuda/driver.rs"
FUNCTIONS = re.findall(r"^ {8}(cu\w+)\(", DECLARATIONS.read_text(), re.MULTILINE)
TRIALS = ["start", "events", "page-locking", "plain copies", "strided", "batch", "kernel", "shared GPU memory"]
SMALL_NETWORK = ["--mib=128", "--part-bytes=256KiB", "--clients=2", "--rounds=1", "--window-ms=300"]


def tool(folder, name, script):
    """Returns a PATH on which a script stands in for a tool of the system."""
    (folder / name).write_text(f"#!/bin/sh\n{script}\n")
    (folder / name).chmod(0o755)
    return f"{folder}:{os.environ['PATH']}"


def test_a_healthy_driver_passes_on_every_gpu_and_leaves_only_the_archive(tmp_path):
    check = Check(tmp_path, "selftest", "machine", FAKE_CUDA_DEVICES="2").finish(0)
    assert list(check.steps()) == ["machine", "selftest"]
    tried = [f"GPU {number}, {name}" for number in (0, 1) for name in [*TRIALS, "random copies"]]
    assert list(check.trials("ok")) == ["machine", *tried]
    assert [row["GPU"] for row in check.rows("GPUs")] == [0, 1]
    for text in (check.printed, check.files["report.md"]):
        assert "PASSED: 19 passed, 0 failed and 0 skipped" in text
        assert "left out: locking, tokens" in text and "The GPUs were simulated" in text
    assert "trying kernel" in check.files["logs/selftest-gpu-1.log"]
    (archive,) = check.folder.iterdir()
    assert archive.name in check.printed


def test_the_list_of_the_drivers_functions_is_complete():
    assert (
        set(FUNCTIONS) == set(re.findall(r"\b(cu[A-Z]\w+)\(", DECLARATIONS.read_text())) > {"cuInit", "cuLaunchKernel"}
    )


@pytest.mark.parametrize("function", FUNCTIONS)
def test_each_broken_call_of_the_driver_is_named(tmp_path, function):
    version = "12080" if function == "cuMemcpyBatchAsync" else "13000"
    check = Check(tmp_path, "selftest", FAKE_CUDA_FAIL=f"{function}:*:801", FAKE_CUDA_VERSION=version).finish(1)
    for text in (check.printed, check.files["report.md"]):
        assert f"function={function}," in text and "\nFAILED: " in text and "PASSED" not in text


@pytest.mark.parametrize(
    ("function", "name"),
    [
        ("cuMemcpyAsync", "plain copies"),
        ("cuMemcpy2DAsync_v2", "strided"),
        ("cuMemcpyBatchAsync_v2", "batch"),
        ("cuLaunchKernel", "kernel"),
    ],
)
def test_a_call_that_silently_copies_nothing_is_named(tmp_path, function, name):
    check = Check(tmp_path, "selftest", FAKE_CUDA_FAIL=f"{function}:*:0").finish(1)
    assert "wrong bytes" in check.trials("failed")[f"GPU 0, {name}"]


def test_a_skipped_trial_or_step_makes_the_verdict_incomplete(tmp_path):
    check = Check(tmp_path, "selftest", "ttft", FAKE_CUDA_VERSION="12040", KVKEEP_CUDA_AVOID="kernel").finish(3)
    skipped = check.trials("skipped")
    assert list(skipped) == ["GPU 0, batch", "GPU 0, kernel", "ttft"] and "needs torch" in skipped["ttft"]
    assert [step["result"] for step in check.steps().values()] == ["skipped", "skipped"]
    assert "INCOMPLETE: 7 passed, 0 failed and 3 skipped" in check.files["report.md"]


def test_a_machine_without_a_gpu_fails_with_the_reason(tmp_path):
    check = Check(tmp_path, "machine", FAKE_CUDA_DEVICES="0").finish(1)
    assert "has found no GPU" in check.trials("failed")["machine"]


def test_the_archive_has_no_secret_of_the_environment_or_the_command_line(tmp_path):
    names = ["KVKEEP_TOKEN", "HF_TOKEN", "AWS_SECRET_ACCESS_KEY", "VLLM_API_KEY", "PGPASSWORD", "SSHPASS"]
    secrets = dict.fromkeys(names, "canary") | {"PIP_INDEX_URL": "https://me:canary@localhost/simple"}
    path = tool(tmp_path, "nvidia-smi", "env")
    words = ["machine", "--host=127.0.0.1", "--", "--remote=PASSWORD=canary false", *SMALL_NETWORK]
    check = Check(tmp_path, *words, PATH=path, TOKENIZERS_PARALLELISM="kept", **secrets).finish(1)
    assert "TOKENIZERS_PARALLELISM=kept" in check.files["logs/machine.log"] and "network" in check.trials("failed")
    assert [name for name, text in check.files.items() if "canary" in text] == []


@pytest.mark.parametrize("end", ["time limit", "signal", "crash"])
def test_a_step_that_does_not_end_is_not_ok_and_leaves_nothing_running(tmp_path, end):
    pids = tmp_path / "pids"
    path = tool(tmp_path, "nvidia-smi", f"echo $$ $PPID > {pids}; exec sleep 1000")
    limit = ["--minutes=0.25"] if end == "time limit" else []
    check = Check(tmp_path, "machine", "selftest", *limit, PATH=path)
    sleeper, step = eventually(lambda: pids.exists() and pids.read_text().split())
    if end == "signal":
        check.process.send_signal(signal.SIGINT)
    if end == "crash":
        os.kill(int(step), signal.SIGKILL)
        assert check.finish(1).trials("failed") == {"machine": "its process has ended by the signal 9"}
        assert check.steps()["selftest"]["result"] == "ok"
    else:
        skipped = check.finish(3).trials("skipped")
        assert list(skipped) == ["machine", "selftest"] and not check.trials("ok")
        assert ("interrupted" if end == "signal" else "minutes are over") in skipped["selftest"]
    assert "$ nvidia-smi" in check.files["logs/machine.log"]
    assert not Path("/proc", sleeper, "exe").exists()


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        (["lock"], "The steps are machine, selftest"),
        (["network"], "name it with --host"),
        (["--", "--mtu=1024"], "name it with --host"),
        (["--minutes=nan"], "--minutes must be above 0"),
        (["--data-dir=/nonexistent"], "name another with --data-dir"),
        (["--output=."], "Name another file with --output"),
    ],
)
def test_a_wrong_command_line_is_refused_before_the_first_step(tmp_path, words, advice):
    check = Check(tmp_path, *words).finish(1)
    assert advice in check.printed and check.printed.count("\n") == 1 and not check.files


@pytest.mark.skipif(any(Path("/sys/class/infiniband").glob("*")), reason="this host has RDMA cards")
def test_a_second_host_is_measured_and_missing_cards_are_skipped(tmp_path):
    remote = f"--remote={program('kvkeep-bench')}"
    check = Check(tmp_path, "network", "--host=127.0.0.1", "--", remote, *SMALL_NETWORK).finish(3)
    assert "get over TCP" in check.trials("ok") and "no active card" in check.trials("skipped")["get over RDMA"]
    assert "iperf3" in check.trials("ok" if shutil.which("iperf3") else "skipped")
    assert "get over TCP" in [row["case"] for row in check.rows("Network")]
    assert json.loads(check.files["logs/network-bench.json"])["schema"] == "kvkeep.bench.network"


def test_rdma_fails_if_tcp_took_over_in_any_round(tmp_path, monkeypatch):
    records = tmp_path / "records"
    monkeypatch.setattr(job, "job", lambda: job.Job("network", str(records), "", "", ""))
    samples = [{"gb_per_s": 40, "rdma_pct": share} for share in (100, 99.5, 100)]
    case = {"name": "get over RDMA", "medians": samples[0], "samples": samples}
    cards.judge({"cases": [case], "skipped": {}, "cards": []})
    reason = "TCP took over 0.5 % of the bytes of a round"
    assert json.loads(records.read_text()) == {"trial": "get over RDMA", "result": "failed", "reason": reason}
