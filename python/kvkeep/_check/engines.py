"""The steps that compare the tokens of a real vLLM, with its defaults for GPUs, before and after a restart."""

import importlib.util
import json
import os
import re
import subprocess
import sys
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from . import architectures
from .device import require_cuda
from .engine import Answer, Answers, Run
from .job import CheckError, Skipped, job, log_file, row, scaled, trial
from .programs import Server, probe

_OFFLINE = {"HF_HUB_OFFLINE": "1", "TRANSFORMERS_OFFLINE": "1", "VLLM_NO_USAGE_STATS": "1", "DO_NOT_TRACK": "1"}
_SETTINGS = {"dtype": "bfloat16", "max_model_len": 4096, "skip_tokenizer_init": True, "enable_prefix_caching": True}
_ON_CPU = {"enforce_eager": True, "block_size": 32, "num_gpu_blocks_override": 160}
_WRITING_MODELS = threading.Lock()


@dataclass
class Deployment:
    model: str
    """One of `architectures`, or the variable with the folder of a published model, which gets all GPUs."""
    settings: dict[str, Any] = field(default_factory=dict)
    gpus: int = 1
    layout: str | None = None
    beside: str | None = None
    fills_cache: bool = False


_TENSOR = {"tensor_parallel_size": 2}
_NGRAM = {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_min": 1, "prompt_lookup_max": 3}
_DEPLOYMENTS = {
    "tensor parallelism": Deployment("llama", _TENSOR, gpus=2),
    "pipeline parallelism": Deployment("llama", {"pipeline_parallel_size": 2}, gpus=2),
    "decode context parallelism": Deployment("mla for gpus", _TENSOR | {"decode_context_parallel_size": 2}, gpus=2),
    "prefill context parallelism": Deployment("mla for gpus", {"prefill_context_parallel_size": 2}, gpus=2),
    "full attention": Deployment("llama"),
    "gated delta": Deployment("gated delta"),
    "dense MLA": Deployment("mla for gpus"),
    "sparse MLA": Deployment("sparse mla"),
    "fp8 KV cache": Deployment("llama", {"kv_cache_dtype": "fp8"}),
    "Mamba2": Deployment("mamba2"),
    "convolution": Deployment("convolution"),
    "large blocks": Deployment("mla for gpus", {"block_size": 128}),
    **{f"layout {name}": Deployment("llama", layout=name) for name in ("LBNHC", "LBHNC", "BLNHC", "BLHNC")},
    "n-grams": Deployment("llama", {"speculative_config": _NGRAM}),
    "EAGLE": Deployment("llama", {"speculative_config": {"method": "eagle", "num_speculative_tokens": 2}}),
    "beside NIXL": Deployment("llama", beside="NixlConnector"),
    "DeepSeek V4": Deployment("DEEPSEEK_V4", {"kv_cache_dtype": "fp8"}),
    "Inkling": Deployment("INKLING"),
}


def tokens() -> None:
    gpus = _visible_gpus()
    model = scaled("large cache", "llama")
    # The number of ranks must divide that of the heads.
    ranks = 1 << (len(gpus).bit_length() - 1)
    with Server() as server:
        _compare("full cache", Deployment(model, fills_cache=True), server, gpus[:1])
        if ranks > 1:
            _compare(f"{ranks} ranks", Deployment(model, {"tensor_parallel_size": ranks}, ranks), server, gpus[:ranks])
        server.log_status()


def deployments() -> None:
    names = job().arguments or list(_DEPLOYMENTS)
    if unknown := [name for name in names if name not in _DEPLOYMENTS]:
        raise CheckError(f"there is no deployment {unknown[0]}. The deployments are {', '.join(_DEPLOYMENTS)}")
    gpus = _visible_gpus()
    waiting = list(dict.fromkeys(names))
    with Server() as server:
        while waiting:
            with ThreadPoolExecutor(len(gpus)) as threads:
                free = gpus
                while waiting and (needed := _gpus_for(_DEPLOYMENTS[waiting[0]], len(gpus))) <= len(free):
                    name = waiting.pop(0)
                    threads.submit(_compare, name, _DEPLOYMENTS[name], server, free[:needed])
                    free = free[needed:]
        server.log_status()


def _gpus_for(deployment: Deployment, present: int) -> int:
    return min(deployment.gpus, present) if deployment.model in architectures.CONFIGS else present


def _visible_gpus() -> list[str]:
    """Returns the word for each GPU in CUDA_VISIBLE_DEVICES."""
    require_cuda()
    count = len(probe()["gpus"])
    given = os.environ.get("CUDA_VISIBLE_DEVICES")
    return given.split(",")[:count] if given else [str(number) for number in range(count)]


def _compare(name: str, deployment: Deployment, server: Server, gpus: Sequence[str]) -> None:
    with trial(name):
        engine = _Vllm(name, deployment, gpus)
        transfer = _transfer_config(name, deployment, server)
        try:
            before = engine.run("first start", transfer, None if deployment.fills_cache else 2)
        except CheckError:
            engine.skip_unless_it_runs_alone()
            raise
        prompts = len(before.first)
        if not all(answer[0] for answer in before.repeated.values()):
            raise CheckError("vLLM's own cache has missed a repeated prompt, so there is nothing to compare")
        if deployment.fills_cache:
            alone = engine.run("alone", None, prompts)
            require_same("with KVKeep", before.first, "in vLLM alone", alone.first)
            require_same(
                "repeated with KVKeep", [*before.repeated.values()], "in vLLM alone", [*alone.repeated.values()]
            )
        after = engine.run("restart", transfer, prompts)
        expected = [before.repeated.get(str(number), answer) for number, answer in enumerate(before.first)]
        require_same("after the restart", after.first, "before it", expected)
        row(
            "Tokens",
            deployment=name,
            GPUs=len(gpus),
            layout=engine.layout("first start"),
            layout_alone=engine.layout("alone"),
            KV_cache=f"{before.cache_tokens} tokens",
            prompts=f"{prompts} x {engine.prompt_tokens} tokens",
            loaded_after_the_restart=f"{sum(answer[0] for answer in after.first)} tokens",
        )


def require_same(here: str, found: Sequence[Answer], there: str, expected: Sequence[Answer]) -> None:
    if differing := [pair for pair in zip(found, expected, strict=True) if pair[0] != pair[1]]:
        one, other = (f"{cached} cached tokens and the output {output}" for cached, *output in differing[0])
        raise CheckError(
            f"{len(differing)} of {len(found)} answers differ. The first has {one} {here}, but {other} {there}"
        )


def _transfer_config(name: str, deployment: Deployment, server: Server) -> dict[str, Any]:
    ours = {
        "kv_connector": "KVKeepConnector",
        "kv_connector_module_path": scaled("kvkeep.connectors.vllm", "on_device"),
        "kv_role": "kv_both",
        # These models compute a prompt faster than any store can load it.
        "kv_connector_extra_config": {"endpoint": server.endpoint, "namespace": name, "always_load": True},
    }
    if not deployment.beside:
        return ours
    both = {"connectors": [{"kv_connector": deployment.beside, "kv_role": "kv_both"}, ours]}
    return {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": both}


class _Vllm:
    """Starts vLLM for one deployment."""

    def __init__(self, name: str, deployment: Deployment, gpus: Sequence[str]) -> None:
        if deployment.gpus > len(gpus):
            raise Skipped(f"it needs {deployment.gpus} GPUs")
        if deployment.beside and importlib.util.find_spec("nixl") is None:
            raise Skipped("NIXL is not installed")
        self._name = name
        self._settings: dict[str, Any] = _SETTINGS | scaled({}, _ON_CPU) | deployment.settings
        self._environment = os.environ | _OFFLINE | {"CUDA_VISIBLE_DEVICES": ",".join(gpus)}
        if deployment.layout:
            self._environment["VLLM_KV_CACHE_LAYOUT"] = deployment.layout
        # The longer prompts exceed the blocks of hybrid models, and the tokens that sparse attention selects.
        self.prompt_tokens = scaled(1025 if deployment.model == "large cache" else 3073, 513)
        if deployment.model in architectures.CONFIGS:
            self._write_models(deployment.model)
        elif folder := os.environ.get(deployment.model):
            self._settings |= {"model": folder, "tensor_parallel_size": len(gpus)}
        else:
            raise Skipped(f"it needs the model's folder in the variable {deployment.model}")

    def _write_models(self, architecture: str) -> None:
        speculation = self._settings.get("speculative_config", {})
        with _WRITING_MODELS:
            self._settings["model"] = architectures.model(architecture, Path(job().disk))
            if speculation.get("method") == "eagle":
                self._settings["speculative_config"] = speculation | {
                    "model": architectures.eagle_draft(Path(job().disk))
                }

    def _file(self, start: str, suffix: str) -> Path:
        return log_file(f"{self._name}-{start}.{suffix}".replace(" ", "-"))

    def run(self, start: str, transfer: dict[str, Any] | None, prompts: int | None) -> Answers:
        output = self._file(start, "json")
        log = self._file(start, "log")
        settings = self._settings | ({"kv_transfer_config": transfer} if transfer else {})
        run = Run(settings, self.prompt_tokens, prompts, str(output))
        command = [sys.executable, "-P", "-m", f"{__package__}.engine", json.dumps(asdict(run))]
        with log.open("w") as file:
            code = subprocess.run(command, env=self._environment, stdout=file, stderr=file, check=False).returncode
        if not output.exists():
            errors = re.findall(r"\b\w*(?:Error|Exception): .*", log.read_text(errors="replace"))
            raise CheckError(f"vLLM has ended with {code}, see {log.name}. {' '.join(errors[:1])}".strip())
        return Answers(**json.loads(output.read_text()))

    def skip_unless_it_runs_alone(self) -> None:
        """Backends refuse some layouts and models, depending on the GPU."""
        try:
            self.run("alone", None, 1)
        except CheckError as e:
            raise Skipped(f"it does not run here even without KVKeep: {e}") from None

    def layout(self, start: str) -> str | None:
        log = self._file(start, "log")
        found = re.search(r"Using (\w+) KV cache layout", log.read_text(errors="replace")) if log.exists() else None
        return found[1] if found else None
