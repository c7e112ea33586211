"""The token ids of stored blocks. Routers know a block by its tokens, which a key does not reveal, so they are kept in a
namespace of their own. A segment has the key of its last block, and is removed with that block."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from vllm.logger import init_logger
from vllm.v1.core.kv_cache_utils import resolve_kv_cache_block_sizes

import kvkeep

from ..identity import digest_of
from .releases import rule_of, sizing_of

log = init_logger("vllm.kvkeep")

_SEGMENT_TOKENS = 256
_CALL = kvkeep.Call(deadline=10.0).uncounted()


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
        sizing, workers = sizing_of(groups[number]), vllm_config.parallel_config.decode_context_parallel_size
        event_tokens = sizing.block_size * (workers if sizing.dcp_sharded else 1)
        _, hash_tokens = resolve_kv_cache_block_sizes(kv_cache_config, vllm_config)
        return cls(number, hash_tokens, event_tokens, max(event_tokens, block_tokens[number]))

    @property
    def hashes_per_block(self) -> int:
        return self.block_tokens // self.event_tokens

    @property
    def segment_blocks(self) -> int:
        return max(1, _SEGMENT_TOKENS // self.block_tokens)


class Segment(msgspec.Struct, array_like=True, gc=False):  # type: ignore[call-arg]
    """Consecutive blocks of a prefix."""

    first_block: int
    parent_hash: bytes | None
    hashes: list[bytes]
    """One for each of vLLM's blocks."""
    token_ids: list[int]
    tail: bytes
    """What follows the hash in a key."""
    adapter_id: int | None
    adapter_name: str | None


class Segments:
    """The segments of one namespace of blocks. Methods raise `kvkeep.Error` only if the server is unreachable."""

    def __init__(self, client: kvkeep.Client, blocks_name: str, spacing: Spacing):
        tokens = spacing.segment_blocks * spacing.block_tokens
        self._max_bytes = 4096 + 5 * tokens + 40 * (tokens // spacing.event_tokens)
        layout = kvkeep.KvLayout(
            "token ids",
            [kvkeep.Group(tokens, ("up_to", self._max_bytes))],
            dtype="msgpack",
            memory_layout="segments-1",
            hash_algorithm="vllm",
            tokens_per_block=tokens,
        )
        # A name that contained the model's would make that one ambiguous.
        name = f"token-ids-{digest_of([blocks_name, repr(spacing)])[:16]}"
        self._namespace, self._spacing = client.namespace(name, layout, "any"), spacing

    def keys(self) -> list[bytes]:
        """Returns the keys of all segments, those of parents before those of their children."""
        found: list[tuple[int, bytes]] = []
        with _without_refusals(), self._namespace.watch_events(snapshot=True) as events:
            for batch in events:
                found += ((event.index, event.key) for event in batch.events)
                if batch.snapshot_end:
                    break
        return [key for _, key in sorted(found)]

    def read(self, keys: Sequence[bytes]) -> Iterator[Segment]:
        buffers = [bytearray(self._max_bytes) for _ in keys]
        with _without_refusals():
            for buffer, length in zip(
                buffers, self._namespace.get_into(keys, buffers, call=_CALL).lengths, strict=True
            ):
                with contextlib.suppress(msgspec.DecodeError):
                    yield msgspec.msgpack.decode(buffer[:length], type=Segment)

    def write(self, segments: Sequence[Segment]) -> None:
        """`segments`: consecutive ones."""
        first = segments[0]
        with _without_refusals():
            self._namespace.put_from(
                [segment.hashes[-1] + segment.tail for segment in segments],
                [msgspec.msgpack.encode(segment) for segment in segments],
                parent=None if first.parent_hash is None else first.parent_hash + first.tail,
                first_block=first.first_block // self._spacing.segment_blocks,
                priority=1,
                call=_CALL,
            )

    def touch(self, keys: Sequence[bytes]) -> bool:
        """Lets segments stay as long as their blocks. Returns whether all of them are stored."""
        with _without_refusals():
            return not keys or self._namespace.touch(keys, call=_CALL) == len(keys)
        return True

    def remove(self, keys: Sequence[bytes]) -> None:
        if keys:
            with _without_refusals():
                self._namespace.remove(keys, call=_CALL)


@contextlib.contextmanager
def _without_refusals() -> Iterator[None]:
    try:
        yield
    except kvkeep.Error as e:
        if e.retryable:
            raise
        log.warning_once("kvkeep: routers may not learn of stored blocks after a restart: %s", e.message)
