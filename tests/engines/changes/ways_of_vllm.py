"""vLLM's connector and tier, and two peers that keep their blocks in files."""

import json

from harness import ENVIRONMENT, connector
from quick_engine import QuickEngine

from .with_vllm import Way


def offloading(tier):
    below = {"spec_name": "CpuOffloadingSpec", "spec_module_path": "cpu_offload", "cpu_bytes_to_use": 64 << 20}
    return {
        "kv_connector": "OffloadingConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": below | {"secondary_tiers": [tier]},
    }


def tier(endpoint, **options):
    return offloading(
        {"type": "KVKeepTier", "module_path": "kvkeep.connectors.vllm_tier", "endpoint": endpoint} | options
    )


def _with_connector(bench, log, **settings):
    return QuickEngine(log, connector(bench.server.endpoint), **settings)


def _with_tier(bench, log, **settings):
    return QuickEngine(log, tier(bench.server.endpoint), **settings)


def _with_files(bench, log, **settings):
    return QuickEngine(log, offloading({"type": "fs", "root_dir": str(bench.folder / "files")}), **settings)


def _with_lmcache(bench, log, **settings):
    """LMCache in the process of vLLM, with its connector for file systems, which outlives a restart."""
    (bench.folder / "files").mkdir(exist_ok=True)
    transfer = {"kv_connector": "LMCacheConnectorV1", "kv_connector_module_path": "cpu_lmcache", "kv_role": "kv_both"}
    environment = {
        "LMCACHE_LOCAL_CPU": "False",
        "LMCACHE_MAX_LOCAL_CPU_SIZE": "0.1",
        "LMCACHE_REMOTE_URL": f"fs://localhost:0{bench.folder}/files/",
        "LMCACHE_EXTRA_CONFIG": json.dumps({"save_chunk_meta": True}),
        "LMCACHE_TRACK_USAGE": "false",
    }
    more = {"package": ENVIRONMENT / "in_process", "environment": environment, "disable_hybrid_kv_cache_manager": True}
    return QuickEngine(log, transfer, **more, **settings)


CONNECTOR, TIER = Way(_with_connector), Way(_with_tier)
FILES, LMCACHE = Way(_with_files, is_kvkeep=False), Way(_with_lmcache, is_kvkeep=False)
