"""The steps that need neither PyTorch nor a server."""

import contextlib
import os
import platform
import subprocess
import sys
import time
from pathlib import Path

from .. import _hardware, _native
from .job import GIB, CheckError, log_file, record, row, scaled
from .programs import agents_answer, probe, start_agent

_DESCRIPTIONS = (
    [sys.executable, "-P", "-m", "kvkeep", "doctor", "--offline"],
    [
        "nvidia-smi",
        "--query-gpu=index,name,driver_version,memory.used,pcie.link.gen.max,pcie.link.width.current",
        "--format=csv",
    ],
    ["nvidia-smi", "topo", "-m"],
    ["lscpu"],
    ["cat", "/proc/meminfo", "/proc/self/limits", "/sys/kernel/mm/transparent_hugepage/shmem_enabled"],
    ["ls", "/sys/class/iommu", "/sys/class/infiniband"],
)
_DESCRIPTION_SECONDS = 20


def numa_nodes() -> dict[int, set[int]]:
    """Returns the processors that this process may use, by their node."""
    nodes = {}
    for folder in Path("/sys/devices/system/node").glob("node[0-9]*"):
        cpus = {int(cpu.name.removeprefix("cpu")) for cpu in folder.glob("cpu[0-9]*")}
        if allowed := cpus & os.sched_getaffinity(0):
            nodes[int(folder.name.removeprefix("node"))] = allowed
    return nodes


def machine() -> None:
    for command in _DESCRIPTIONS:
        print("$", *command)
        try:
            subprocess.run(command, check=False, timeout=_DESCRIPTION_SECONDS)
        except (OSError, subprocess.TimeoutExpired) as e:
            print(e)
    processor = platform.machine()
    with contextlib.suppress(IndexError):
        processor = Path("/proc/cpuinfo").read_text().split("model name")[1].splitlines()[0].strip("\t: ")
    row(
        "Machine",
        processors=f"{len(os.sched_getaffinity(0))} x {processor}",
        NUMA_nodes=len(numa_nodes()),
        memory=f"{_hardware.memory_limit() / GIB:.0f} GiB",
        kernel=platform.release(),
        KVKeep=_native.__version__,
        date=time.strftime("%Y-%m-%d"),
    )
    found = probe()
    for gpu in found["gpus"]:
        row(
            "GPUs",
            GPU=gpu["number"],
            name=gpu["name"],
            memory=f"{gpu['memory_bytes'] / GIB:.0f} GiB",
            CUDA=found["cuda"],
        )


def selftest() -> None:
    words = ["--json", "selftest", f"--operations={scaled(10_000, 80)}"]
    logs = {gpu["number"]: log_file(f"gpu-{gpu['number']}.log") for gpu in probe()["gpus"]}
    agents = {number: start_agent(*words, f"--gpu={number}", log=log) for number, log in logs.items()}
    for number, agent in agents.items():
        try:
            trials = agents_answer(agent, logs[number])["trials"]
        except CheckError as e:
            record(f"GPU {number}", "failed", str(e))
            continue
        for each in trials:
            record(f"GPU {number}, {each['name']}", each["result"], each["reason"])
