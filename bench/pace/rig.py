"""A simulated machine with a real kvkeepd and engines. It needs a process of `cases`."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from testbed import Kvkeepd, eventually

from .clock import Clock
from .engine import Engine
from .machine import Machine
from .specs import GPU_TOKENS, LLAMA_8B, PART_BYTES, Capacity, Hardware, Model
from .stores import Settings, Store, connector, wait_for_saves

T = TypeVar("T")


@dataclass
class Rig:
    model: Model = LLAMA_8B
    hardware: Hardware = field(default_factory=Hardware)
    measures: bool = False
    """The engine's CPU time advances the clock. Otherwise it does not, and steps write and check their blocks."""
    tick: float = 0.001
    """The clock stops for transfers at most this often. Each stop costs CPU time."""
    piece_blocks: int | None = None
    """Blocks in a staging chunk. None: as many as with real sizes."""
    part_bytes: int = PART_BYTES
    engines: int = 1
    """How many can run at the same time, each on its own GPUs."""
    checks_bytes: bool = True

    def __post_init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp())
        self.gpus = self.engines * self.model.ranks
        self.machine = Machine(self.folder, self.model.part_bytes / self.part_bytes, self.gpus, self.tick)
        self.clock = Clock(self.machine, charges_cpu=self.measures)

    def bytes_of(self, tokens: int) -> int:
        """Returns the real memory that these tokens take on all ranks."""
        return tokens // self.model.block_tokens * self.part_bytes * self.model.ranks

    def start_server(
        self, dram_bytes: int = 512 << 20, disk_bytes: int = 0, data: Path | None = None, more: Settings | None = None
    ) -> None:
        """`data`: the folder of the disk, by default in memory. `more`: other settings."""
        settings = {
            "listen.grpc": "off",
            "dram.bytes": dram_bytes,
            # The default follows the real cores.
            "limits.max_transfers": 4 * self.hardware.cores_per_gpu * self.gpus,
            # These rates would apply to scaled bytes and real time.
            **dict.fromkeys(("dram.scrub_bytes_per_s", "nvme.scrub_bytes_per_s", "nvme.warm_bytes_per_s"), 0),
            "nvme.codec": "raw",
            "nvme.no_io_uring": True,
            # Writes get a quarter of a real drive's queue, and here of its 16 threads. Scaled parts are written in packs,
            # so the default would block every thread with a write that stands for gigabytes.
            "nvme.write_behind_depth": 4,
            "nvme.keep_free_bytes": 0,
            "nvme.segment_bytes": "64MiB",
            **({"nvme.bytes": disk_bytes} if disk_bytes else {"nvme.off": True}),
            **(more or {}),
        }
        file = self.folder / "kvkeep.toml"
        memory = Path(tempfile.mkdtemp())
        file.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))
        self.server = Kvkeepd("--config", file, data=data, memory=memory, environment=self.machine.server_environment)
        self.restart_server()

    def restart_server(self) -> None:
        self.machine.set_speed(None)
        self.server.restart()
        self.machine.watch(self.server.process.pid)
        self.machine.set_speed(self.hardware)

    def wait_for_writes(self) -> None:
        """The server postpones writes in real time, so those of a warm-up would take the disk from measured reads."""
        eventually(lambda: not self.server.ctl("status")["counters"]["kvkeep_dirty_bytes"], what="all is written")

    def engine_with(self, transfer: dict[str, Any] | None, gpu_tokens: int = GPU_TOKENS) -> Engine:
        """`transfer`: vLLM's `kv_transfer_config`."""
        from . import core

        self.machine.set_speed(None)
        engine = Engine(
            core.start(self, gpu_tokens, transfer), self.clock, max(self.tick, 0.001) if self.engines == 1 else 0.001
        )
        engine.scatter()
        self.machine.settle()
        self.machine.set_speed(self.hardware)
        return engine

    def engine(self, gpu_tokens: int = GPU_TOKENS, **options: object) -> Engine:
        """Returns an engine that is connected to the server, with these options of the connector."""
        engine = self.engine_with(connector(self.server.endpoint, **options), gpu_tokens)
        wait_for_saves(engine, self.model.block_tokens)
        return engine

    def engines_with(self, store: Store, capacity: Capacity, settings: Settings) -> list[Engine]:
        """Starts a store and all engines. `capacity`: the GPUs of one engine, and the DRAM and disk of all."""
        return self.each_engine(self._start_store(store, capacity, settings))

    def each_engine(self, call: Callable[[], T]) -> list[T]:
        """Makes a call on the GPUs of each engine in turn."""
        results = []
        for number in range(self.engines):
            self.machine.engine = number
            results.append(call())
        return results

    def _start_store(self, store: Store, capacity: Capacity, settings: Settings) -> Callable[[], Engine]:
        """Returns a function that starts an engine."""
        from . import peers

        match store:
            case Store.NONE:
                return partial(self.engine_with, None, capacity.gpu)
            case Store.FREE:
                return partial(peers.with_free_store, self, capacity.gpu)
            case Store.OFFLOADING:
                share = replace(capacity, dram=capacity.dram // self.engines)
                return partial(peers.with_offloading, self, share, settings)
            case Store.LMCACHE:
                from . import peer_lmcache

                port = peer_lmcache.start_server(self, capacity, settings)
                return partial(peer_lmcache.with_lmcache, self, capacity, settings, port)
            case Store.KVKEEP:
                self.start_server(self.bytes_of(capacity.dram), self.bytes_of(capacity.disk))
                return partial(self.engine, capacity.gpu, **settings)
