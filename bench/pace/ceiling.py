"""Measures the real CPU time with which server and SDKs move the blocks of eight engines, by the name of the thread.

Threads of which there is a fixed number set a ceiling that no further core raises. So does the server's bookkeeping
behind its locks, for which the whole CPU time of a tiny block is an upper bound.
"""

from __future__ import annotations

import os
import re
import tempfile
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch

from .host import Host
from .host_traffic import CHUNK_TOKENS, Turn
from .rig import Rig
from .router import Router
from .specs import LLAMA_8B, PART_BYTES
from .stores import wait_for_saves

_ENGINES = 8
_ROUNDS = 3
Costs = dict[str, float]
"""CPU seconds for each block, by process and thread."""


@dataclass(frozen=True)
class BlockCosts:
    load: Costs
    save: Costs
    ratio: float = 1.0
    """Of the compression on the disk."""


def _cpu_seconds(process: int, owner: str) -> Counter[str]:
    used: Counter[str] = Counter()
    for task in Path(f"/proc/{process}/task").iterdir():
        try:
            name = re.sub(r"[-\d]+$", "", (task / "comm").read_text().strip())
            nanoseconds = int((task / "schedstat").read_text().split()[0])
        except (FileNotFoundError, ProcessLookupError):
            continue
        if int(task.name) != threading.get_native_id():
            used[f"{owner}: {name}"] += nanoseconds
    return used


class _Meter:
    """Eight engines, each with prompts of its own, on links that take no time."""

    def __init__(self, part_bytes: int, tokens: int, disk: Path | None) -> None:
        self._rig = rig = Rig(LLAMA_8B, part_bytes=part_bytes, engines=_ENGINES, checks_bytes=False)
        self._tokens = tokens
        size = _ENGINES * rig.bytes_of(tokens)
        settings = {"nvme.codec": "auto", "nvme.no_io_uring": False, "dram.ready_bytes": 2 * size}
        rig.start_server(2 * size, 8 * size if disk else 0, disk, settings)
        durability = "durable" if disk else "cached"
        engines = rig.each_engine(lambda: rig.engine(tokens + 100, always_load=True, durability=durability))
        rig.machine.set_speed(None)
        self._host = Host(rig, engines, Router("least-loaded"))

    def fill_gpus(self) -> None:
        """Normally distributed values compress about as well as a real KV cache."""
        for engine in self._host.engines:
            for layer in engine.core.model_executor.workers[0].caches.values():
                layer.copy_(torch.randn(layer.shape[1:]).expand(layer.shape))

    def ask(self, prompts: int, moves_bytes: bool = False) -> None:
        """Sends each engine the prompt with this number, after it has forgotten all."""
        chunks = self._tokens // CHUNK_TOKENS + 1
        first = prompts * _ENGINES
        ids = [tuple(range(n * chunks, (n + 1) * chunks)) for n in range(first, first + _ENGINES)]
        self._rig.machine.host.moves_bytes = moves_bytes
        for engine in self._host.engines:
            engine.core.reset_prefix_cache()
        self._host.warm_up([Turn(0, n, each, self._tokens + 1, 1) for n, each in enumerate(ids)], _ENGINES)

    def lose_memory(self) -> None:
        self._rig.server.lose_memory()
        self._rig.restart_server()
        self._rig.machine.set_speed(None)
        self._rig.each_engine(lambda: wait_for_saves(self._host.engines[self._rig.machine.engine], 16))

    def cost(self, counter: str, work: Callable[[int], None]) -> Costs:
        """`counter`: the connector's, for the blocks that `work` moves in each round."""

        def used() -> Counter[str]:
            return _cpu_seconds(self._rig.server.process.pid, "server") + _cpu_seconds(os.getpid(), "engine")

        before = used()
        counted = self._host.counters[counter]
        for number in range(_ROUNDS):
            work(number)
        blocks = self._host.counters[counter] - counted
        if blocks < 0.9 * (expected := _ROUNDS * _ENGINES * self._tokens // LLAMA_8B.block_tokens):
            raise RuntimeError(f"{counter} has risen by {blocks} instead of {expected}")
        return {name: nanoseconds / 1e9 / blocks for name, nanoseconds in (used() - before).items()}

    def ratio(self) -> float:
        status = self._rig.server.ctl("status")
        used = next(tier["used_bytes"] for tier in status["tiers"] if tier["tier"] == "nvme")
        return float(status["counters"]["kvkeep_nvme_written_bytes_total"] / used)


def in_dram(is_tiny: bool) -> BlockCosts:
    """A case."""
    meter = _Meter(PART_BYTES, 8192, None) if is_tiny else _Meter(LLAMA_8B.part_bytes, 512, None)
    # These only touch all pages of the arena.
    for number in range(_ROUNDS):
        meter.ask(_ROUNDS + number)
    save = meter.cost("save_blocks", meter.ask)
    return BlockCosts(meter.cost("load_blocks", lambda _: meter.ask(_ROUNDS - 1)), save)


def on_disk() -> BlockCosts:
    """A case. The saves include the driver's copies, so only the server's share of them counts."""
    # On tmpfs, the processor would do the work of the disk.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as disk:
        meter = _Meter(LLAMA_8B.part_bytes, 512, Path(disk, "data"))
        meter.fill_gpus()
        save = meter.cost("save_blocks", lambda number: meter.ask(number, moves_bytes=True))
        ratio = meter.ratio()
        meter.lose_memory()
        load = meter.cost("load_blocks", meter.ask)
    return BlockCosts(load, {name: cost for name, cost in save.items() if name.startswith("server")}, ratio)
