"""Options of the connectors for vLLM, SGLang and LMCache."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import Field, dataclass, field, fields
from typing import Any, Self

from .. import _deprecated
from .option_values import Default, factor, microseconds, names, seconds, switch


@dataclass(frozen=True)
class ConnectorOptions:
    """The server, the weights and the timeouts. Times are seconds."""

    endpoint: str | None = None
    """Endpoint of the server. None: `KVKEEP_ENDPOINT`, else a server on this host."""
    namespace: str | None = None
    """Name of the namespace, or the first part of it. None: the name of the model in the engine."""
    weights_id: str | None = None
    """Digest of the weights. None: computed from the model's folder."""
    update_weights: bool = False
    """True drops the blocks of other weights of the same configuration, and continues their namespace with its sessions. False: each set of
    weights has a namespace of its own."""
    lease_seconds: float = 30.0
    """Found blocks can be read for this time, unless the lease is released before."""
    max_lookup_seconds: float = 1.0
    """A lookup finds nothing after this time. vLLM's connector waits less for prompts that are quick to compute; see `lookups.answer_within`."""
    max_load_seconds: float = 10.0
    """A load fails after this time. Unless the option is set, only the time without progress counts."""
    max_save_seconds: float = 10.0
    """The same for a save."""
    durability: str = "cached"
    """Durability of saved blocks: "cached" or "durable"."""
    share_memory: bool = True
    """The server reads and writes the engine's memory itself, if possible. False: bytes go through the socket."""
    prefill_us_per_token: int = 0
    """Microseconds that the engine needs to compute a token of a prompt; 0: unknown. `kvkeep status` estimates with it how much time the
    cache saves, until the connector has measured it. vLLM's connector also decides with it whether to load or to compute."""
    any_version: bool = False
    """Accept releases of the engine with other interfaces than those that the connector uses."""
    tolerance: float | None = field(default=None, kw_only=True)
    """The relative difference from a stored KV cache above which the engine neither loads nor saves. None: that of its data type."""

    @classmethod
    def of(cls, given: Mapping[str, Any]) -> Self:
        """Raises ValueError for unknown options, so that spelling mistakes are noticed, and for wrong values."""
        known = {f.name for f in fields(cls)}
        given = _deprecated.options(given, known)
        if unknown := sorted(set(given) - known):
            raise ValueError(f"kvkeep has no option {', '.join(unknown)}; the options are {', '.join(sorted(known))}")
        limits = {"max_load_seconds": Default(cls.max_load_seconds), "max_save_seconds": Default(cls.max_save_seconds)}
        return cls(**limits | {f.name: _value(f, given[f.name]) for f in fields(cls) if f.name in given})


def _value(option: Field, given: Any) -> Any:
    if option.name.endswith("_seconds"):
        return seconds(option.name, given)
    if option.name == "prefill_us_per_token":
        return microseconds(option.name, given)
    if option.name.endswith("_factor"):
        return factor(option.name, given)
    if isinstance(option.default, tuple):
        return names(option.name, given)
    return switch(option.name, given) if isinstance(option.default, bool) else given


@dataclass(frozen=True)
class StoreOptions(ConnectorOptions):
    """Options of the connectors that run on background threads: those for SGLang and LMCache."""

    model_path: str | None = None
    """Folder of the weights. None: the folder that the engine uses."""
    liveness_timeout_seconds: float = 0.3
    """Time without a sign of life after which the server counts as unreachable. All calls run on background threads, so this is longer than
    the default of the client: a server on a busy host is not unreachable."""
