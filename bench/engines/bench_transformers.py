#!/usr/bin/env python3
"""Measures what the identity costs a `PrefixStore` of SmolLM2-135M-Instruct (docs/engines/transformers.md).

PROFILE=release ops/dev/run --script bench/engines/bench_transformers.py
"""

import hashlib
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import torch
from harness import Server
from kvkeep.connectors.transformers import PrefixStore
from kvkeep.connectors.transformers.digest import bytes_of, digests_of, on_new_threads
from kvkeep.connectors.transformers.probe import compute
from kvkeep.connectors.transformers.watcher import Watcher
from transformers import AutoModelForCausalLM


def measure(name: str, work: Callable[[], object], times: int) -> None:
    seconds = []
    for _ in range(times):
        wall = time.perf_counter()
        cpu = time.process_time()
        work()
        seconds.append((time.perf_counter() - wall, time.process_time() - cpu))
    print(f"| {name} |", *(f"{1e3 * statistics.median(each):.1f} |" for each in zip(*seconds)))


@torch.no_grad()
def main(endpoint: str) -> None:
    torch.set_num_threads(1)
    model = AutoModelForCausalLM.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    ids = torch.arange(100, 230)[None]
    tensors = list(model.parameters())
    cache = model(ids, logits_to_keep=1).past_key_values
    with PrefixStore(model, endpoint) as store:
        assert store.namespace.ready(30) and store.save(ids, cache) == 128

    def start() -> None:
        with PrefixStore(model, endpoint) as store:
            assert store.restore(ids)[1] == 128

    def sha256(tensor: torch.Tensor) -> bytes:
        return hashlib.sha256(bytes_of(tensor).numpy()).digest()

    print("| work | ms | ms of CPU |\n|---|---|---|")
    measure("a second start, up to its first hit", start, 3)
    measure("reading the weights", lambda: digests_of(tensors), 3)
    measure("for comparison, SHA-256 of the weights", lambda: on_new_threads(sha256, tensors), 3)
    measure("the probe", lambda: compute(model), 3)
    watcher = Watcher.of(model)
    measure("checking the model", watcher.look, 51)
    step = {"input_ids": ids[:, -1:], "position_ids": torch.tensor([[129]])}
    measure("the hooks", lambda: watcher.after_forward(step, cache), 51)
    measure("for comparison, generating a token", lambda: model(ids[:, :1], past_key_values=cache), 5)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        server = Server(Path(folder) / "kvkeep", dram="128MiB", nvme="off").start()
        try:
            main(server.endpoint)
        finally:
            server.close()
