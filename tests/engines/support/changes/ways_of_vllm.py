"""vLLM's connector and tier, and its own tier for files."""

from harness import connector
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


CONNECTOR = Way(_with_connector)
TIER = Way(_with_tier)
FILES = Way(_with_files, is_kvkeep=False)
