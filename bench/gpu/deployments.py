"""The deployments of docs/engines/vllm.md, each in a real vLLM with its defaults for GPUs, before and after a restart."""

from __future__ import annotations

import importlib.util
import os
import re
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import architectures
import torch
from harness import ON_DEVICE, Engine, Server, connector, prompt, wait_until

PROMPTS = [prompt(1, 2305), prompt(2, 3073)]
"""Longer than the blocks of hybrid models, and than the tokens that sparse attention selects."""


@dataclass
class Deployment:
    model: str
    """One of `architectures`, or the variable that names a published model."""
    settings: dict[str, Any] = field(default_factory=dict)
    gpus: int = 1
    layout: str | None = None
    beside: str | None = None


TENSOR = {"tensor_parallel_size": 2}
NGRAM = {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_min": 1, "prompt_lookup_max": 3}
DEPLOYMENTS = {
    "full attention": Deployment("llama"),
    **{f"layout {name}": Deployment("llama", layout=name) for name in ("LBNHC", "LBHNC", "BLNHC", "BLHNC")},
    "blocks larger than the kernel's": Deployment("mla for gpus", {"block_size": 128}),
    "fp8 KV cache": Deployment("llama", {"kv_cache_dtype": "fp8"}),
    "gated delta": Deployment("gated delta"),
    "Mamba2": Deployment("mamba2"),
    "convolution": Deployment("convolution"),
    "dense MLA": Deployment("mla for gpus"),
    "sparse MLA": Deployment("sparse mla"),
    "DeepSeek V4": Deployment("DEEPSEEK_V4", {"kv_cache_dtype": "fp8"}),
    "Inkling": Deployment("INKLING"),
    "n-grams": Deployment("llama", {"speculative_config": NGRAM}),
    "EAGLE": Deployment("llama", {"speculative_config": {"method": "eagle", "num_speculative_tokens": 2}}),
    "beside NIXL": Deployment("llama", beside="NixlConnector"),
    "tensor parallelism": Deployment("llama", TENSOR, gpus=2),
    "pipeline parallelism": Deployment("llama", {"pipeline_parallel_size": 2}, gpus=2),
    "decode context parallelism": Deployment("mla for gpus", TENSOR | {"decode_context_parallel_size": 2}, gpus=2),
    "prefill context parallelism": Deployment("mla for gpus", {"prefill_context_parallel_size": 2}, gpus=2),
}


def results() -> Iterator[tuple[str, str]]:
    """Yields the name and the result of each deployment."""
    folder = Path(tempfile.mkdtemp())
    server = Server(folder / "node", dram="4GiB").start()
    try:
        for name, deployment in DEPLOYMENTS.items():
            if re.search(os.environ.get("DEPLOYMENTS", "^full" if ON_DEVICE else ""), name):
                yield name, _obstacle(deployment) or _check(name, deployment, server, folder)
    finally:
        server.close()


def _obstacle(deployment: Deployment) -> str | None:
    if deployment.gpus > max(1, torch.cuda.device_count()):
        return f"left out: it needs {deployment.gpus} GPUs"
    if deployment.model not in architectures.CONFIGS and deployment.model not in os.environ:
        return f"left out: {deployment.model} names no model"
    if deployment.beside and importlib.util.find_spec("nixl") is None:
        return "left out: NIXL is not installed"
    return None


def _check(name: str, deployment: Deployment, server: Server, folder: Path) -> str:
    log = Path(os.environ.get("OUT", "target/gpu")) / f"vllm-{re.sub('[^A-Za-z0-9]+', '-', name)}.log"
    answers = []
    try:
        for runs in (2, 1):
            engine = _engine(name, deployment, server, folder, log).start(wait=False)
            try:
                engine.wait_ready()
                # The first prompt starts the probe, and a published model is read once to identify it.
                _wait_for_cache(engine)
                answers += [[engine.generate(each, 12) for each in PROMPTS] for _ in range(runs)]
                server.wait_quiet()
            finally:
                engine.close()
    except AssertionError as e:
        return f"FAILED: {e}"
    own, restored = ([(answer["cached"], answer["tokens"]) for answer in run] for run in answers[1:])
    if restored != own or not all(cached for cached, _ in own):
        return f"FAILED: {restored} after the restart, and {own} from vLLM's own cache"
    return f"{sum(cached for cached, _ in restored)} tokens loaded, same output"


def _wait_for_cache(engine: Engine) -> None:
    def has_loaded() -> bool:
        engine.reset()
        return bool(engine.generate(prompt(3, len(PROMPTS[0])))["cached"])

    wait_until(has_loaded, 900, "the engine loads a prompt that it has saved", every=1)


def _engine(name: str, deployment: Deployment, server: Server, folder: Path, log: Path) -> Engine:
    settings: dict[str, Any] = {"dtype": "bfloat16", "max_model_len": 4096, "skip_tokenizer_init": True}
    settings |= deployment.settings
    if not ON_DEVICE:
        settings = {"enforce_eager": False, "block_size": None} | settings
    if deployment.model in architectures.CONFIGS:
        model = architectures.model(deployment.model, folder)
    else:
        model = os.environ[deployment.model]
        settings["tensor_parallel_size"] = torch.cuda.device_count()
    if name == "EAGLE":
        settings["speculative_config"] = settings["speculative_config"] | {"model": architectures.eagle_draft(folder)}
    # These models compute a prompt faster than any store can load it.
    transfer = connector(server.endpoint, namespace=name, prefill_us_per_token=100_000)
    if deployment.beside:
        both = {"connectors": [{"kv_connector": deployment.beside, "kv_role": "kv_both"}, transfer]}
        transfer = {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": both}
    environment = {"VLLM_KV_CACHE_LAYOUT": deployment.layout} if deployment.layout else None
    return Engine(Path(model), transfer, log=log, environment=environment, **settings)
