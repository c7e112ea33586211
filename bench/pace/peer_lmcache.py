"""LMCache in its multiprocess mode: its own connector and server, with simulated streams and a simulated disk.

As on CUDA, the server copies the blocks, on one stream for each rank. A chunk is charged as a single copy, whereas the
kernel that scatters it and the server's CPU time cost nothing.
"""

from __future__ import annotations

import itertools
import json
import multiprocessing
import os
import socket
import sys
import threading
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from lmcache import lmcache_fs, lmcache_native
from lmcache.v1.distributed.storage_controllers import eviction_controller
from lmcache.v1.multiprocess import native_completion, server
from lmcache.v1.multiprocess.modules import lmcache_driven_transfer
from lmcache.v1.platform.devices.cpu import CpuDeviceSpec
from lmcache.v1.platform.devices.cpu.cache_context import CPUCacheContext
from vllm.v1 import kv_cache_interface
from vllm.v1.core.sched.output import CachedRequestData

from .engine import Engine
from .machine import Machine, Way
from .rig import Rig
from .specs import Capacity
from .stores import Settings


@dataclass
class Event:
    at: float = 0


class Events:
    """LMCache's events between processes. A handle is the time at which its event is reached."""

    def __init__(self, rig: Rig) -> None:
        self._machine = rig.machine
        self._clock = rig.clock

    def check_event_support(self, device: object) -> None:
        pass

    def create_event(self, device: object) -> Event:
        return Event()

    def export_event(self, event: Event, device: object) -> bytes:
        return repr(event.at).encode()

    def import_event(self, handle: bytes, device: object) -> Event:
        return Event(float(handle))

    def record_event(self, event: Event, stream: object) -> None:
        event.at = self._machine.compute(self._clock.now())

    def query_event(self, event: Event) -> bool:
        return event.at <= self._clock.now()

    def synchronize_event(self, event: Event, device: object) -> None:
        if not self.query_event(event):
            self._clock.wait_until(event.at)


class ServerStreams(Events):
    """The server's side: copies, events and callbacks run in the order of their stream."""

    def __init__(self, rig: Rig) -> None:
        super().__init__(rig)
        self._free_at: dict[object, float] = defaultdict(float)
        self._callers: dict[object, ThreadPoolExecutor] = defaultdict(lambda: ThreadPoolExecutor(1))
        self._handlers: dict[str, Callable[[Any], None]] = {}

    def record_event(self, event: Event, stream: object) -> None:
        event.at = self._free_at[stream]

    def wait_event(self, event: Event, stream: object) -> None:
        self._free_at[stream] = max(self._free_at[stream], event.at, self._machine.host.now)

    def copy(self, context: Any, chunks: list[Any], direction: Any, skip_first_n_tokens: int, **_: object) -> None:
        way = Way.LOAD if direction == lmcache_native.TransferDirection.H2D else Way.SAVE
        skipped = skip_first_n_tokens // context.lmcache_tokens_per_chunk
        sizes = [chunk.get_size() for chunk in chunks[skipped:] if chunk is not None]
        self._free_at[context.stream] += self._machine.copy(way, sum(sizes), len(sizes))

    def register(self, kind: str, handler: Callable[[Any], None], payload_type: object) -> None:
        self._handlers[kind] = handler

    def call_back(self, stream: object, kind: str, payload: object) -> None:
        self._callers[stream].submit(self._machine.sleep_until, self._free_at[stream])
        # `result` logs an exception of the handler.
        self._callers[stream].submit(self._handlers[kind], payload).add_done_callback(lambda done: done.result())


class TimedFiles:
    """The client of `fs_native`, whose batches first wait for the simulated disk."""

    def __init__(self, machine: Machine, client: Any) -> None:
        self._machine = machine
        self._client = client
        self._queues = {way: ThreadPoolExecutor(1) for way in (Way.READ, Way.WRITE)}
        self._tickets = itertools.count(1 << 48)
        self._ticket_of: dict[int, int] = {}
        self._lock = threading.Lock()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def submit_batch_get(self, keys: list[str], buffers: list[memoryview]) -> int:
        return self._submit(Way.READ, self._client.submit_batch_get, keys, buffers)

    def submit_batch_set(self, keys: list[str], buffers: list[memoryview]) -> int:
        return self._submit(Way.WRITE, self._client.submit_batch_set, keys, buffers)

    def drain_completions(self) -> list[tuple[Any, ...]]:
        with self._lock:
            return [(self._ticket_of.pop(batch, batch), *rest) for batch, *rest in self._client.drain_completions()]

    def _submit(self, way: Way, submit: Callable[..., int], keys: list[str], buffers: list[memoryview]) -> int:
        def run() -> None:
            self._machine.use_disk(way, sum(buffer.nbytes for buffer in buffers))
            with self._lock:
                self._ticket_of[submit(keys, buffers)] = ticket

        ticket = next(self._tickets)
        self._queues[way].submit(run)
        return ticket


def _serve(rig: Rig, flags: list[str], size: float, ready: Any) -> None:
    """`size`: the DRAM's share of a real one. It fills sooner, so the server must evict more often."""
    machine = rig.machine
    CpuDeviceSpec.event_ipc_backend = streams = ServerStreams(rig)
    CPUCacheContext.transfer_object_group = lambda context, _, chunks, **more: streams.copy(context, chunks, **more)
    native_completion.DeviceHostFuncDispatcher.register = streams.register
    native_completion.DeviceHostFuncDispatcher.start = lambda _: None
    lmcache_driven_transfer.submit_callback_to_stream = streams.call_back
    files = lmcache_fs.LMCacheFSClient
    lmcache_fs.LMCacheFSClient = lambda *options: TimedFiles(machine, files(*options))
    eviction_controller.time = SimpleNamespace(
        monotonic=rig.clock.now, sleep=lambda seconds: machine.sleep_until(machine.host.now + seconds * size)
    )
    sys.argv = ["lmcache", *flags]
    given = server.parse_args()
    _running = server.run_cache_server(
        server.parse_args_to_mp_server_config(given),
        server.parse_args_to_config(given),
        server.parse_args_to_observability_config(given),
        return_engine=True,
        start_prometheus_http_server=False,
    )
    ready.set()
    threading.Event().wait()


def start_server(rig: Rig, capacity: Capacity, settings: Settings) -> int:
    """Returns its port. The server ends with the case's process group."""
    tuned = [f"{name}={value}" for name, value in settings.items() if name[0] == "-"]
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port: int = listener.getsockname()[1]
    flags = ["--host=127.0.0.1", f"--port={port}", "--disable-observability", "--no-l1-use-lazy"]
    flags += [f"--l1-size-gb={rig.bytes_of(capacity.dram) / 2**30}", "--eviction-policy=LRU", *tuned]
    # Only transfers between servers need the notifier, whose ticks would keep the clock waiting.
    flags += [f"--max-gpu-workers={rig.gpus}", "--periodic-notifier-interval-ms=60000"]
    if capacity.disk:
        # The simulated disk gives its whole rate to any number of readers.
        files = {"type": "fs_native", "base_path": str(rig.folder / "files"), "num_workers": 1, "num_read_workers": 0}
        flags.append(f"--l2-adapter={json.dumps(files)}")
    context = multiprocessing.get_context("fork")
    ready = context.Event()
    size = min(1, capacity.dram / Capacity().of(rig.model).dram / rig.engines)
    process = context.Process(target=_serve, args=(rig, flags, size, ready))
    process.start()
    while not ready.wait(1):
        if not process.is_alive():
            raise RuntimeError(f"LMCache's server has ended with {process.exitcode}")
    rig.machine.watch(process.pid or 0)
    return port


def _restore_names() -> None:
    """LMCache 0.5.7 reads three names that vLLM 0.36 has dropped. These are their values for full attention."""
    kv_cache_interface.get_kv_cache_spec_kind = lambda _: kv_cache_interface.KVCacheSpecKind.FULL_ATTENTION
    kv_cache_interface.KVCacheGroup.kv_cache_spec = property(lambda group: group.kv_cache_specs[group.layer_names[0]])
    # vLLM sends resumed requests as new ones.
    CachedRequestData.resumed_req_ids = ()


def with_lmcache(rig: Rig, capacity: Capacity, settings: Settings, port: int) -> Engine:
    """`settings`: flags of the server, and options of the connector without their prefix."""
    options = {name: value for name, value in settings.items() if name[0] != "-"}
    options |= {"server_urls": f"tcp://127.0.0.1:{port}", "mp_transfer_mode": "lmcache_driven"}
    CpuDeviceSpec.event_ipc_backend = Events(rig)
    _restore_names()
    transfer = {
        "kv_connector": "LMCacheMPConnector",
        "kv_connector_module_path": "lmcache.integration.vllm.lmcache_mp_connector",
        "kv_connector_extra_config": {f"lmcache.mp.{name}": value for name, value in options.items()},
        "kv_load_failure_policy": "recompute",
    }
    try:
        return rig.engine_with(transfer, capacity.gpu)
    finally:
        # Only a clean shutdown would delete the shared KV cache, which stays mapped.
        for shared in Path("/dev/shm").glob(f"lmcache_kv_{os.getpid()}_*"):
            shared.unlink()
