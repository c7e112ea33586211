"""The token ids of stored blocks. Routers know a block by its tokens, which a key does not reveal, so they are kept in a
namespace of their own. A segment has the key of its last block, and is removed with that block."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from vllm.v1.core.kv_cache_utils import resolve_kv_cache_block_sizes

import kvkeep

from ..identity import digest_of
from .releases import rule_of, sizing_of

_SEGMENT_TOKENS = 256


@dataclass(frozen=True)
class Spacing:
    """How the blocks of one KV cache group are counted, in tokens."""

    group: int
    """vLLM's number of the group."""
    hash_tokens: int
    """Distance of the hashes of a request."""
    event_tokens: int
    """A block of vLLM, and so of its events."""
    block_tokens: int
    """A stored block."""

    @classmethod
    def of(cls, vllm_config: Any, kv_cache_config: Any, block_tokens: dict[int, int]) -> Spacing | None:
        """Chooses the group that routers follow. `block_tokens`: by group. None: the model has only recurrent state."""
        groups = {number: kv_cache_config.kv_cache_groups[number] for number in block_tokens}
        with_attention = [number for number, group in groups.items() if rule_of(group) != "state"]
        if not with_attention:
            return None
        number = min(with_attention, key=lambda number: rule_of(groups[number]) != "all")
        sizing = sizing_of(groups[number])
        workers = vllm_config.parallel_config.decode_context_parallel_size
        event_tokens = sizing.block_size * (workers if sizing.dcp_sharded else 1)
        _, hash_tokens = resolve_kv_cache_block_sizes(kv_cache_config, vllm_config)
        return cls(number, hash_tokens, event_tokens, max(event_tokens, block_tokens[number]))

    @property
    def hashes_per_block(self) -> int:
        return self.block_tokens // self.event_tokens

    @property
    def segment_blocks(self) -> int:
        return max(1, _SEGMENT_TOKENS // self.block_tokens)


def open_segments(client: kvkeep.Client, blocks_name: str, spacing: Spacing) -> kvkeep.Namespace:
    """Returns the namespace with the segments of one namespace of blocks. python/src/routers reads and writes them."""
    tokens = spacing.segment_blocks * spacing.block_tokens
    max_bytes = 4096 + 5 * tokens + 40 * (tokens // spacing.event_tokens)
    layout = kvkeep.KvLayout(
        "token ids",  # Servers and the SDK keep the blocks of this model on TLS.
        [kvkeep.Group(tokens, ("up_to", max_bytes))],
        dtype="msgpack",
        memory_layout="segments-1",
        hash_algorithm="vllm",
        tokens_per_block=tokens,
    )
    # A name that contained the model's would make that one ambiguous.
    return client.namespace(f"token-ids-{digest_of([blocks_name, repr(spacing)])[:16]}", layout, "any")
