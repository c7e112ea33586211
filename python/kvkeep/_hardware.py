"""Detects the hardware on which the defaults of `kvkeep serve` depend, without PyTorch, whose import takes seconds."""

import contextlib
import importlib.util
import itertools
import json
import os
import platform
import re
import subprocess
from pathlib import Path
from typing import Any

from . import _programs

_PROBE_SECONDS = 20
_FAST_LINK_CORES = 32
_CGROUP_LIMITS = (
    "/sys/fs/cgroup{}/memory.max",
    "/sys/fs/cgroup{}/memory.high",
    "/sys/fs/cgroup/memory{}/memory.limit_in_bytes",
)


def torch_build(kind: str) -> str:
    """Returns the version of `cuda`, `hip` or `xpu` for which PyTorch was built, or an empty text."""
    try:
        spec = importlib.util.find_spec("torch")
        text = Path(spec.origin).with_name("version.py").read_text() if spec and spec.origin else ""
    except (OSError, ValueError):
        return ""
    found = re.search(rf"""^{kind}\b[^=\n]*= *["']([^"']+)""", text, re.MULTILINE)
    return found[1] if found else ""


def platform_without_cuda() -> str | None:
    """Returns the name of a platform whose GPUs only vLLM itself can copy from."""
    return next((name for kind, name in (("hip", "ROCm"), ("xpu", "XPU")) if torch_build(kind)), None)


def gpus() -> list[dict[str, Any]]:
    """Describes the GPUs with CUDA. Another process asks the driver, because this one forks later."""
    command = [_programs.find("kvkeep-agent") or "kvkeep-agent", "probe", "--json"]
    try:
        probe = subprocess.run(command, capture_output=True, check=True, timeout=_PROBE_SECONDS)
        return list(json.loads(probe.stdout)["gpus"])
    except (OSError, subprocess.SubprocessError, ValueError):
        return []


def has_integrated_gpu() -> bool:
    """Whether a GPU uses the host's memory."""
    return any(gpu.get("integrated") for gpu in gpus())


def may_have_fast_link() -> bool:
    """A GH200 or GB200 copies several times as fast as PCIe, so many cores must checksum at the same time."""
    return platform.machine() == "aarch64" and len(os.sched_getaffinity(0)) >= _FAST_LINK_CORES


def memory_limit() -> int:
    """Returns the memory of the host, or the tightest limit of this process's cgroup and its ancestors if that is less."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    groups = {Path("/")}
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, own = line.split(":", 2)
            if not controllers or "memory" in controllers.split(","):
                groups |= {Path(own), *Path(own).parents}
    for group, pattern in itertools.product(groups, _CGROUP_LIMITS):
        with contextlib.suppress(OSError, ValueError):
            limits.append(int(Path(pattern.format(group)).read_text()))
    return min(limits)


def available_memory() -> int:
    """Returns the memory for an engine on a CPU, which must not shrink when a restart finds the cache full."""
    cached = 0
    for file in Path("/dev/shm").glob(f"kvkeep-{os.getuid()}-*/*"):
        with contextlib.suppress(OSError):
            cached += file.stat().st_blocks * 512
    available = int(Path("/proc/meminfo").read_text().partition("MemAvailable:")[2].split()[0]) << 10
    return min(available + min(cached, available), memory_limit())


def memory_share(parts: int, max_bytes: int) -> int:
    """Returns a fraction of the memory of the host or the container, in whole MiB. /dev/shm usually allows half."""
    limits = [max_bytes * parts, memory_limit()]
    with contextlib.suppress(OSError):
        shared = os.statvfs("/dev/shm")
        # A tmpfs without a limit reports no blocks.
        if shared.f_blocks:
            limits.append(2 * shared.f_blocks * shared.f_frsize)
    return min(limits) // parts >> 20 << 20
