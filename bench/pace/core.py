"""Builds vLLM's engine core with the settings that it has on an H100."""

from __future__ import annotations

import importlib
import json
import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvkeep.connectors import gpu
from vllm import config as configs
from vllm.model_executor.models import registry
from vllm.platforms.cpu import CpuPlatform
from vllm.v1.engine.core import EngineCore

from .specs import LLAMA_8B, STEP_TOKENS, Model
from .workers import Workers

if TYPE_CHECKING:
    from .rig import Rig

_MAX_RUNNING = 1024
_MAX_TOKENS = 1 << 22
_CHUNK_BYTES = gpu._CHUNK_BYTES
_CHUNKS = gpu.STAGING_BYTES // gpu._CHUNK_BYTES


def preload() -> None:
    """Does once what every case needs."""
    # The first would import vLLM in a new process, and the second would turn off what only GPUs have.
    registry._run_in_subprocess = lambda function: function()
    CpuPlatform.check_and_update_config = lambda *_: None
    for module in ("kvkeep.connectors.vllm.connector", "vllm.v1.core.sched.async_scheduler"):
        importlib.import_module(module)
    with tempfile.TemporaryDirectory() as folder:
        _config(Path(folder), LLAMA_8B, STEP_TOKENS, None)


def _config(folder: Path, model: Model, gpu_tokens: int, transfer: dict[str, Any] | None) -> Any:
    (folder / "config.json").write_text(json.dumps(model.description(_MAX_TOKENS)))
    length = gpu_tokens - gpu_tokens % model.block_tokens
    config = configs.VllmConfig(
        model_config=configs.ModelConfig(str(folder), max_model_len=length, skip_tokenizer_init=True),
        scheduler_config=configs.SchedulerConfig(
            length, False, max_num_batched_tokens=STEP_TOKENS, max_num_seqs=_MAX_RUNNING
        ),
        kv_transfer_config=transfer and configs.KVTransferConfig(kv_role="kv_both", **transfer),
        device_config=configs.DeviceConfig("cpu"),
    )
    config.device_config.device_type = "cuda"
    config.scheduler_config.async_scheduling = True
    config.parallel_config.tensor_parallel_size = config.parallel_config.world_size = model.ranks
    cache = config.cache_config
    cache.cache_dtype = "fp8" if model.is_fp8 else "auto"
    # The workers allocate an extensible cache themselves, without the warm-up that would measure its size.
    cache.block_size = model.block_tokens
    cache.enable_extensible_kv_cache = False
    cache.kv_cache_layout = None
    cache.num_gpu_blocks_override = (length // model.block_tokens + 1) * len(model.kinds)
    return config


def start(rig: Rig, gpu_tokens: int, transfer: dict[str, Any] | None) -> Any:
    gpu._CHUNK_BYTES = (rig.piece_blocks or max(1, _CHUNK_BYTES // rig.model.part_bytes)) * rig.part_bytes
    gpu.STAGING_BYTES = _CHUNKS * gpu._CHUNK_BYTES
    gpu.current_stream = lambda number: rig.machine.stream()
    core = EngineCore(_config(rig.folder, rig.model, gpu_tokens, transfer), partial(Workers, rig), True)
    core.model_executor.attach(core.scheduler, checks_bytes=rig.checks_bytes and not rig.measures)
    return core
