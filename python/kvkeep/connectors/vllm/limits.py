"""The limits that a request sets in its `kv_transfer_params`. They mean what they do for vLLM's OffloadingConnector."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from vllm.logger import init_logger

log = init_logger("vllm.kvkeep")

_TIER_FIELDS = {"medium": ("CPU", "STORAGE"), "locality": ("LOCAL", "REMOTE")}


@dataclass(frozen=True, slots=True)
class RequestLimits:
    load_tokens: int | None
    """The most tokens to load beyond those in vLLM's own cache."""
    save_tokens: int | None
    """Nothing after this position is saved."""
    may_load: bool
    """KVKeep is among the tiers from which the request wants to load."""

    @classmethod
    def of(cls, params: Mapping[str, Any], locality: str | None) -> RequestLimits:
        """As in vLLM, an invalid limit is ignored."""
        may_load = _selects(params.get("kv_load_tiers"), {"medium": "STORAGE", "locality": locality})
        return cls(_tokens(params, "max_load_tokens"), _tokens(params, "max_offload_tokens"), may_load)

    def savable(self, tokens: int) -> int:
        return tokens if self.save_tokens is None else min(tokens, self.save_tokens)


def _tokens(params: Mapping[str, Any], name: str) -> int | None:
    given = params.get(name)
    if given is None or (type(given) is int and given >= 0):
        return given
    log.warning_once("kvkeep: ignored a request's %s, which must be an integer of at least 0", name)
    return None


def _selects(tiers: object, own: Mapping[str, str | None]) -> bool:
    if tiers is None:
        return True
    parsed = [_tier(entry) for entry in tiers] if isinstance(tiers, list) else [None]
    valid = [tier for tier in parsed if tier is not None]
    if len(valid) < len(parsed):
        log.warning_once(
            "kvkeep: ignored invalid kv_load_tiers of a request. It must be a list of objects with a medium "
            "(CPU or STORAGE) or a locality (LOCAL or REMOTE)"
        )
        if not valid:
            return True
    return any(all(own[name] in (None, value) for name, value in tier.items()) for tier in valid)


def _tier(entry: object) -> dict[str, str] | None:
    """Returns the fields that an entry sets, or None if it is invalid."""
    if not isinstance(entry, dict):
        return None
    tier = {name: str(entry[name]).upper() for name in _TIER_FIELDS if entry.get(name) is not None}
    return tier if all(value in _TIER_FIELDS[name] for name, value in tier.items()) else None
