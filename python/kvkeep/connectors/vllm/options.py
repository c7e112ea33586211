"""The options in `kv_connector_extra_config`."""

from __future__ import annotations

from dataclasses import dataclass, field

from ..options import ConnectorOptions
from .publisher import residence_of


@dataclass(frozen=True)
class Options(ConnectorOptions):
    """The options of the connector. docs/engines/vllm.md describes them for users."""

    adapter_weights_ids: dict[str, str] = field(default_factory=dict)
    """Digests of the weights of LoRA adapters, by name. Others are computed from the folders of the adapters."""
    load: bool = True
    save: bool = True
    min_load_tokens: int = 1
    """Shorter prefixes are computed instead of loaded."""
    near: bool = False
    """Accept blocks whose values were rounded to 8 bits. Such engines share blocks only with each other."""
    durable_sessions: bool = False
    """Sessions and their blocks are durable. Unlike with `durability`, the blocks of other requests can be evicted."""
    handover_seconds: float = 5.0
    """How long a decode engine waits for the blocks of a prefill engine, and how long that one protects them from eviction."""
    locality: str | None = None
    """LOCAL or REMOTE: what the events for routers say about the server."""
    always_load: bool = False
    """Load every hit, even if computing it would be faster."""
    direct_copies: bool = True
    """A GPU copies straight from and to the server's memory, if possible. False: blocks pass through a buffer."""
    persistent_sessions: bool = False
    """The blocks of sessions survive a power cut, but can be evicted."""
    trusted_connectors: tuple[str, ...] = ()
    """Further connectors that deliver what this engine would compute, by their `kv_connector`. See `provenance`."""
    pin_pause_factor: float = 2.0
    """While an engine runs steps, each call that page-locks the server's memory is followed by a pause this many times as long."""

    def __post_init__(self) -> None:
        residence_of(self.locality)
