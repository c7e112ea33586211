"""KVKeep as a tier of vLLM's OffloadingConnector, which `kvkeep serve` uses where the connector cannot reach a GPU."""

from collections.abc import Mapping
from typing import Any

from . import _hardware

CONNECTOR = "OffloadingConnector"
SHARED_OPTIONS = {
    "any_version",
    "lease_seconds",
    "locality",
    "namespace",
    "prefill_us_per_token",
    "tolerance",
    "trusted_connectors",
    "update_weights",
    "weights_id",
}
"""The tier has these in common with the connector."""
TIER_OPTIONS = SHARED_OPTIONS | {"access_mode", "adapters", "max_transfer_seconds"}
_POOL_OPTIONS = {"block_size", "blocks_per_chunk", "cpu_bytes_to_use"}
_POOL_SHARE = 8
_MAX_POOL_BYTES = 64 << 30


def transfer_config(endpoint: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Raises ValueError for an option that neither the tier nor vLLM's host pool accepts."""
    tier = {"type": "KVKeepTier", "module_path": "kvkeep.connectors.vllm_tier", "endpoint": endpoint}
    pool = {"cpu_bytes_to_use": _hardware.memory_share(_POOL_SHARE, _MAX_POOL_BYTES)}
    for name, value in options.items():
        if name in TIER_OPTIONS:
            tier[name] = value
        elif name not in _POOL_OPTIONS:
            raise ValueError(f"has no option {name}. It has {', '.join(sorted(TIER_OPTIONS | _POOL_OPTIONS))}")
        elif type(value) is int and value > 0:
            pool[name] = value
        else:
            raise ValueError(f"needs a whole number above 0 for {name}, not {value}")
    extra = {"spec_name": "TieringOffloadingSpec", **pool, "secondary_tiers": [tier]}
    return {"kv_connector": CONNECTOR, "kv_connector_extra_config": extra}
