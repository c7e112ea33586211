"""Computes the probe many times with vLLM's connector, for bench_probe.py."""

import random
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from changes.in_vllm import params
from harness import Server, connector, prompt
from kvkeep.connectors.comparison import Sketch
from quick_engine import QuickEngine

BUDGETS = {1: 256, 2: 48}
"""Tokens of a step, by the number of threads. With the small budget, other requests divide the probe into chunks."""


def sketches(model: str, count: int, **settings: object) -> tuple[Sketch, list[Sketch]]:
    """Returns the probe of an idle engine, and `count` further ones with other requests and threads."""
    with tempfile.TemporaryDirectory() as folder:
        server = Server(Path(folder) / "kvkeep", dram="64MiB", nvme="off").start()
        found: list[Sketch] = []
        try:
            for threads, budget in BUDGETS.items():
                more = settings | {"model": model, "max_num_batched_tokens": budget, "max_num_seqs": 8}
                with QuickEngine(Path(folder) / "engine.log", connector(server.endpoint, save=False), **more) as engine:
                    found += engine.call(_repeat, count // len(BUDGETS) + (not found), threads)
        finally:
            server.close()
    return found[0], found[1:]


def late_sketches(model: str, length: int, variants: list[dict[str, object]]) -> Iterator[Sketch]:
    """Returns the sketch of the positions before `length` for each dictionary of settings."""
    with tempfile.TemporaryDirectory() as folder:
        config = connector(f"unix:{folder}/absent", save=False)
        for settings in variants:
            more = {"model": model, "max_model_len": length} | settings
            with QuickEngine(Path(folder) / "engine.log", config, **more) as engine:
                yield engine.call(_late)[length]


def _late(llm: Any) -> Any:
    return llm.llm_engine.engine_core.engine_core.scheduler.connector._side._probe._positions.late


def _repeat(llm: Any, count: int, threads: int) -> list[Sketch]:
    torch.set_num_threads(threads)
    engine = llm.llm_engine
    numbers = random.Random(threads)
    found: list[Sketch] = []
    core = engine.engine_core.engine_core
    probe = core.scheduler.connector._side._probe
    probe.skip("its results are collected instead")
    probe.compare = found.append
    for turn in range(count):
        for other in range(numbers.choice((0, 1, 2, 3, 6)) if turn else 0):
            tokens = prompt(numbers.random(), numbers.randrange(1, 24))
            engine.add_request(f"{turn}-{other}", {"prompt_token_ids": tokens}, params(numbers.randrange(1, 3)))
        probe._add_request(f"{probe._prefix}-{turn}")
        core.scheduler.add_request(probe._engine._own.pop())
        while core.scheduler.has_unfinished_requests():
            engine.step()
    assert len(found) == count
    return found
