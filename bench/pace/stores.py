"""The `kv_transfer_config` of KVKeep and of vLLM's offloading, for simulated and real engines."""

from __future__ import annotations

import enum
import time
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

from .engine import Engine
from .specs import Capacity
from .workloads import Trace, text

Settings = dict[str, Any]
OFFLOADING_ENVIRONMENT = {"VLLM_KV_CACHE_LAYOUT": "BLHNC"}
"""With it, vLLM's offloading copies whole blocks instead of each layer's page."""
_CONNECT_SECONDS = 120
_RANDOM = Random("warm-up")


class Store(enum.StrEnum):
    NONE = "no store"
    KVKEEP = "KVKeep"
    OFFLOADING = "vLLM's offloading"
    LMCACHE = "LMCache"
    FREE = "free transfers"

    def capacity_for(self, working_set: float, capacity: Capacity) -> Capacity:
        """If everything fits into DRAM, a disk would only slow the peers down."""
        return replace(capacity, disk=0) if self in PEERS and working_set < 1 else capacity

    def candidates(self, trace: Trace, working_set: float) -> list[Settings]:
        """Returns the documented settings that may be best. A peer saves answers only if they return."""
        tried: list[Settings]
        if self is Store.OFFLOADING:
            usual, other = (64, 256) if working_set < 1 else (256, 512)
            tried = [{"block_size": usual}, {"block_size": other}]
            tried.append({"block_size": usual, "sync_load_budget_bytes": 2 << 30})
            return [each | {"offload_prompt_only": not trace.grows} for each in tried]
        if self is Store.LMCACHE:
            common = {"nonblocking_lookup_status": False, "save_decode_cache": trace.grows}
            if working_set < 1:
                eviction = {"--eviction-trigger-watermark": 0.95, "--eviction-ratio": 0.05}
                tried = [{"--chunk-size": size} | eviction for size in (256, 64)]
            else:
                retain: Settings = {"--l2-prefetch-policy": "retain"}
                eviction = {"--eviction-trigger-watermark": 0.9, "--eviction-ratio": 0.1}
                tried = [{}, retain | eviction, retain | {"eager_prefetch": True}]
            return [each | common for each in tried]
        return [{}]


PEERS = (Store.OFFLOADING, Store.LMCACHE)
HIT_OPTIONS = {"default": {}, "forced loading": {"always_load": True}, "forced computing": {"load": False}}


def connector(endpoint: str, **options: object) -> dict[str, Any]:
    return {
        "kv_connector": "KVKeepConnector",
        "kv_connector_module_path": "kvkeep.connectors.vllm",
        "kv_connector_extra_config": {"endpoint": endpoint, "namespace": "pace", "weights_id": "pace"} | options,
    }


def offloading(dram_bytes: int, files: Path | None, settings: Settings) -> dict[str, Any]:
    """`files`: the folder of the `fs` tier, if there is one."""
    options: dict[str, Any] = {"cpu_bytes_to_use": dram_bytes} | settings
    if files:
        options |= {"spec_name": "TieringOffloadingSpec", "secondary_tiers": [{"type": "fs", "root_dir": str(files)}]}
    return {"kv_connector": "OffloadingConnector", "kv_connector_extra_config": options}


def wait_for_saves(engine: Engine, block_tokens: int) -> None:
    """Sends short prompts until KVKeep has saved one."""
    engine.drain()
    deadline = time.perf_counter() + _CONNECT_SECONDS
    saved = engine.counters["save_blocks"]
    while engine.counters["save_blocks"] == saved:
        if time.perf_counter() > deadline or engine.counters["errors"]:
            raise RuntimeError(f"the engine saves nothing, with the counters {engine.counters}")
        time.sleep(0.05)
        engine.answer(text(_RANDOM, block_tokens + 1))
