"""Chooses vLLM's `--gpu-memory-utilization`, so that each GPU keeps the memory that page-locking the server's arena takes."""

import importlib.metadata
import re
from collections.abc import Sequence

from . import _drain, _hardware, _native

FLAG = "--gpu-memory-utilization"
_SIZING_FLAGS = {"--gpu": FLAG, "--device-m": "--device-memory-utilization", "--kv-cache-m": "--kv-cache-memory-bytes"}
"""The flags with which a user sizes the KV cache, by their shortest abbreviations."""
_FIXED_DEFAULT = 0.92
"""vLLM's utilization unless it uses its extensible KV cache, which takes 1.0 by default."""
_FIRST_EXTENSIBLE = (0, 36)
_ALWAYS_FREE_BYTES = 512 << 20
"""What the extensible KV cache and PyTorch leave free."""
_ASK_SECONDS = 5.0


def lowered_for(client: _native.Client, for_vllm: Sequence[str]) -> float | None:
    """Returns the value to pass. None: vLLM's default leaves enough, the user has chosen, or the copies are not direct."""
    if _drain.given_in(for_vllm, _is_sizing) is not None:
        return None
    gpu = next(iter(_hardware.gpus()), None)
    if gpu is None or gpu["integrated"]:
        return None
    try:
        needs = _native._pinning_needs(client, gpu["memory_bytes"], _ASK_SECONDS)
    except _native.Error:
        # The engine's log names the value once the server answers.
        return None
    if needs is None:
        return None
    needed_bytes, utilization = needs
    is_short = needed_bytes > min(_ALWAYS_FREE_BYTES, (1 - _FIXED_DEFAULT) * gpu["memory_bytes"])
    return utilization if is_short and utilization < _default(for_vllm) else None


def _is_sizing(argument: str) -> bool:
    name = argument.partition("=")[0].replace("_", "-")
    return any(name.startswith(shortest) and flag.startswith(name) for shortest, flag in _SIZING_FLAGS.items())


def _default(for_vllm: Sequence[str]) -> float:
    """In doubt, this is the lower default, because a higher utilization than vLLM's own could exhaust the GPU."""
    try:
        release = tuple(map(int, re.findall(r"\d+", importlib.metadata.version("vllm"))[:2]))
    except importlib.metadata.PackageNotFoundError:
        return _FIXED_DEFAULT
    is_off = any(argument.replace("_", "-").startswith("--no-enable-ext") for argument in for_vllm)
    return 1.0 if release >= _FIRST_EXTENSIBLE and not is_off else _FIXED_DEFAULT
