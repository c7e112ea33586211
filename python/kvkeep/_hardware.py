"""Detects the hardware on which the defaults of `kvkeep serve` depend, without PyTorch, whose import takes seconds."""

import contextlib
import importlib.util
import json
import os
import platform
import re
import subprocess
from pathlib import Path

from . import _programs

_PROBE_SECONDS = 20
_FAST_LINK_CORES = 32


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


def has_integrated_gpu() -> bool:
    """Whether a GPU uses the host's memory. Another process asks the driver, because this one forks later."""
    command = [_programs.find("kvkeep-agent") or "kvkeep-agent", "probe", "--json"]
    try:
        probe = subprocess.run(command, capture_output=True, check=True, timeout=_PROBE_SECONDS)
        return any(gpu.get("integrated") for gpu in json.loads(probe.stdout)["gpus"])
    except (OSError, subprocess.SubprocessError, ValueError):
        return False


def may_have_fast_link() -> bool:
    """A GH200 or GB200 copies several times as fast as PCIe, so many cores must checksum at the same time."""
    return platform.machine() == "aarch64" and len(os.sched_getaffinity(0)) >= _FAST_LINK_CORES


def memory_share(parts: int, max_bytes: int) -> int:
    """Returns a fraction of the memory of the host or the container, in whole MiB. /dev/shm usually allows half."""
    limits = [max_bytes * parts, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for path in ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"):
        with contextlib.suppress(OSError, ValueError):
            limits.append(int(Path(path).read_text()))
    with contextlib.suppress(OSError):
        shared = os.statvfs("/dev/shm")
        # A tmpfs without a limit reports no blocks.
        if shared.f_blocks:
            limits.append(2 * shared.f_blocks * shared.f_frsize)
    return min(limits) // parts >> 20 << 20
