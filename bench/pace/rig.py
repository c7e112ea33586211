"""A simulated machine with a real kvkeepd and engines. It needs a process of `cases`."""

from __future__ import annotations

import json
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from testbed import Kvkeepd, eventually

from .clock import Clock
from .engine import Engine
from .machine import Machine
from .specs import GPU_TOKENS, LLAMA_8B, PART_BYTES, Hardware, Model
from .stores import connector, wait_for_saves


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

    def __post_init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp())
        self.machine = Machine(self.folder, self.model.part_bytes / self.part_bytes, self.model.ranks, self.tick)
        self.clock = Clock(self.machine, charges_cpu=self.measures)

    def bytes_of(self, tokens: int) -> int:
        """Returns the real memory that these tokens take on all ranks."""
        return tokens // self.model.block_tokens * self.part_bytes * self.model.ranks

    def start_server(self, dram_bytes: int = 512 << 20, disk_bytes: int = 0, data: Path | None = None) -> None:
        """`data`: the folder of the disk, by default in memory."""
        settings = {
            "listen.grpc": "off",
            "dram.bytes": dram_bytes,
            # The default follows the real cores.
            "limits.max_transfers": 4 * self.hardware.cores_per_gpu * self.model.ranks,
            # These rates would apply to scaled bytes and real time.
            **dict.fromkeys(("dram.scrub_bytes_per_s", "nvme.scrub_bytes_per_s", "nvme.warm_bytes_per_s"), 0),
            "nvme.codec": "raw",
            "nvme.no_io_uring": True,
            "nvme.keep_free_bytes": 0,
            "nvme.segment_bytes": "64MiB",
            **({"nvme.bytes": disk_bytes} if disk_bytes else {"nvme.off": True}),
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
        engine = Engine(core.start(self, gpu_tokens, transfer), self.clock, max(self.tick, 0.001))
        engine.scatter()
        self.machine.settle()
        self.machine.set_speed(self.hardware)
        return engine

    def engine(self, gpu_tokens: int = GPU_TOKENS, **options: object) -> Engine:
        """Returns an engine that is connected to the server, with these options of the connector."""
        engine = self.engine_with(connector(self.server.endpoint, **options), gpu_tokens)
        wait_for_saves(engine, self.model.block_tokens)
        return engine
