"""Builds models without weights in vLLM's code for an H100, to learn which caches their layers declare.

The GPU, its kernels and the other ranks are absent, so nothing can be computed. It needs a process of its own.
"""

import json
import os
import pickle
import sys
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, patch

KERNELS = (
    *("cutlass", "quack", "vllm._C", "vllm._moe_C", "vllm._flash", "vllm.cute_utils", "vllm.third_party.deep_gemm"),
    *("vllm.vllm_flash_attn._vllm", "vllm.vllm_flash_attn.cute"),
    "vllm.models.inkling.nvidia.ops.lamport",
)
LANGUAGE_MODELS = {
    "MuseSparkForCausalLM": "vllm.models.muse_spark.nvidia.model:MuseSparkForCausalLM",
    "Dots3NoteForCausalLM": "vllm.models.dots3_note.nvidia.model:Dots3NoteLanguageModelForCausalLM",
}
"""vLLM builds these only together with their encoders and tokenizers."""


@dataclass(frozen=True)
class Declared:
    layers: bytes
    """vLLM's configurations of one rank's layers, pickled."""
    block_tokens: int
    cache_dtype: str
    parameters: int
    """Of one rank."""


class AbsentKernels:
    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        return ModuleSpec(name, self, is_package=True) if name.startswith(KERNELS) else None

    def create_module(self, spec: ModuleSpec) -> MagicMock:
        return MagicMock(__spec__=spec)

    def exec_module(self, module: object) -> None:
        pass


def prepare(wheel: Path, bytecode: Path, environment: dict[str, str]) -> None:
    os.environ.update(environment, VLLM_LOGGING_LEVEL="ERROR", OMP_NUM_THREADS="1")
    sys.path.insert(0, str(wheel))
    sys.dont_write_bytecode = False
    sys.pycache_prefix = str(bytecode)
    import torch
    import triton.backends

    sys.meta_path.insert(0, AbsentKernels())
    triton.backends.backends["nvidia"].driver.is_active = lambda: True
    h100 = SimpleNamespace(name="NVIDIA H100", major=9, minor=0, total_memory=80 << 30, multi_processor_count=132)
    torch.cuda.get_device_properties = lambda *_: h100
    import vllm.platforms
    from vllm.platforms.cuda import NonNvmlCudaPlatform
    from vllm.utils import import_utils

    torch.ops._C = torch.ops._flashkda_C = MagicMock()
    torch.library.register_fake = lambda *_, **__: lambda function: function
    vllm.platforms._current_platform = NonNvmlCudaPlatform()
    import_utils.has_deep_gemm = lambda: True
    from vllm.model_executor.models import deepseek_v2, registry  # noqa: F401 (it needs the real classes of streams)
    from vllm.v1.worker import workspace

    registry._run_in_subprocess = lambda function: function()
    workspace._manager = MagicMock()
    for architecture, path in LANGUAGE_MODELS.items():
        registry.ModelRegistry.register_model(architecture, path)
    torch.cuda.Stream = torch.cuda.Event = torch.cuda.current_stream = MagicMock
    torch.cuda.current_device = torch.accelerator.current_device_index = torch.cuda._lazy_init = lambda: 0
    torch.set_default_dtype(torch.bfloat16)


def write_config(folder: Path, family: str, fields: dict[str, Any]) -> None:
    """All other fields get the defaults of the family."""
    import transformers
    from vllm.transformers_utils.config import _CONFIG_REGISTRY

    if "dim" in fields:
        (folder / "params.json").write_text(json.dumps(fields | {"max_position_embeddings": 4096}))
        return
    config = (_CONFIG_REGISTRY if family in _CONFIG_REGISTRY else transformers.CONFIG_MAPPING)[family](**fields)
    config.to_json_file(folder / "config.json", use_diff=False)


def declare(folder: Path, ranks: int, cache_dtype: str) -> Declared:
    import torch
    from vllm.config import set_current_vllm_config
    from vllm.distributed import parallel_state
    from vllm.engine.arg_utils import EngineArgs
    from vllm.model_executor.model_loader.utils import initialize_model
    from vllm.platforms import current_platform
    from vllm.v1.worker.gpu.attn_utils import get_kv_cache_layer_configs

    class WithoutMemory(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            kwargs = {name: value for name, value in (kwargs or {}).items() if name != "pin_memory"}
            if str(kwargs.get("device")) not in ("None", "cpu"):
                kwargs["device"] = "meta"
            return function(*args, **kwargs)

    flags = dict.fromkeys(
        ("skip_tokenizer_init", "enforce_eager", "enable_prefix_caching", "language_model_only"), True
    )
    file = "mistral" if (folder / "params.json").exists() else "hf"
    arguments = EngineArgs(str(folder), max_model_len=2048, kv_cache_dtype=cache_dtype, config_format=file, **flags)
    config = arguments.create_engine_config()
    config.parallel_config.tensor_parallel_size = config.parallel_config.world_size = ranks
    for name in ("WORLD", "TP", "EP", "ETP", "PP", "DP", "DCP", "PCP"):
        size = ranks if name in ("WORLD", "TP", "EP", "ETP") else 1
        group = MagicMock(world_size=size, rank=0, rank_in_group=0)
        group.device_communicator.ca_comm = None
        group.device_group.size.return_value = size
        group.device_group.rank.return_value = 0
        setattr(parallel_state, f"_{name}", group)
    with (
        set_current_vllm_config(config),
        patch("vllm.model_executor.layers.attention.mla_attention.allocate_shardq_buffers"),
        patch("vllm.models.deepseek_v41.nvidia.model.prepare_ampere_mhc"),
    ):
        with torch.device("meta"), WithoutMemory():
            model = initialize_model(config)
        current_platform.update_block_size_for_backend(config)
        layers = pickle.dumps(get_kv_cache_layer_configs(config))
        cache = config.cache_config
    # Some experts exist only in FP4, with two weights in a byte.
    weights = (each for name, each in model.named_parameters() if "scale" not in name)
    parameters = sum(each.numel() * (2 if each.dtype == torch.uint8 else 1) for each in weights)
    return Declared(layers, cache.block_size, cache.cache_dtype, parameters)
