"""The layout of vLLM's KV cache, which the scheduler and all workers derive alike. `placement` finds its memory.

| vLLM | KVKeep |
|---|---|
| the tokens after which a block of every group ends | block |
| KV cache group whose prefixes vLLM caches | group: `all` for full attention, `window` for a sliding window, `state` for recurrent state |
| block of a group on one worker | one part: the pages of the worker's layers one after the other, in the order of the group |
| pipeline stage, worker of the stage, and block of the group within KVKeep's block | rank, counted in this order |

If all workers of a stage have the same bytes (MLA), only the first one stores them.
"""

from __future__ import annotations

import functools
import math
import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1.core.kv_cache_utils import resolve_kv_cache_block_sizes, resolve_none_hash_seed

import kvkeep

from ..identity import digest_of
from .layout_request import stored_name_of
from .releases import Unsupported, layer_specs, rule_of, sizing_of

NULL_BLOCK = 0
"""vLLM's placeholder for a block that a group does not need."""


class Pages(NamedTuple):
    """The layers that one pipeline stage has of a group."""

    bytes: int
    """Bytes of one block on one worker. 0: the stage has no such layer."""
    is_replicated: bool


Stage = tuple[Pages, ...]
"""By vLLM's number of the group."""


def stage_of(kv_cache_config) -> Stage:
    """Describes the stage of a worker. The scheduler's configuration lacks the other stages, and the sizes of unequal layers."""
    return tuple(
        Pages(sum(spec.page_size_bytes for spec in specs), all(getattr(spec, "max_tp_shards", None) == 1 for spec in specs))
        for specs in map(layer_specs, kv_cache_config.kv_cache_groups)
    )


@dataclass(frozen=True)
class StoredGroup:
    """A KV cache group whose blocks are stored."""

    number: int
    """vLLM's number of the group."""
    rule: str | tuple[str, int]
    block_tokens: int
    """Tokens of one of vLLM's blocks, on all context-parallel workers together."""
    pieces: int
    """How many of vLLM's blocks are stored with one block of KVKeep. Of a short window, these are only the last ones."""
    stage_bytes: tuple[int, ...]
    copies: int
    """Number of workers in a stage that store their own parts."""

    @property
    def ranks(self) -> int:
        return sum(map(bool, self.stage_bytes)) * self.copies * self.pieces

    def rank_of(self, stage: int, worker: int, piece: int) -> int:
        return (sum(map(bool, self.stage_bytes[:stage])) * self.copies + worker % self.copies) * self.pieces + piece

    def first_needed(self, tokens: int) -> int:
        """Returns the index of the first of vLLM's blocks that is needed to continue after this number of tokens."""
        if self.rule == "all":
            return 0
        reach = 1 if self.rule == "state" else self.rule[1] - 1
        return max(0, tokens - reach) // self.block_tokens


@dataclass(frozen=True)
class Shape:
    """The layout as the scheduler and the workers need it."""

    layout: kvkeep.KvLayout
    tokens_per_block: int
    hashes_per_block: int
    groups: tuple[StoredGroup, ...]
    aligned_to: int
    """Loaded prefixes end at a multiple of this number of tokens."""
    stages: int = 1
    workers_per_stage: int = 1
    is_plain: bool = False
    """vLLM has a single group, with full attention. Only then can it use the beginning of a failed load."""
    checkpoint_interval: int = 0
    """Tokens between two regular checkpoints. 0: there are none."""

    @functools.cached_property
    def lanes(self) -> list[tuple[int, int]]:
        """The index in `groups` and the piece, for each list of ids in `messages.Blocks`."""
        return [(index, piece) for index, group in enumerate(self.groups) for piece in range(group.pieces)]

    @functools.cached_property
    def windows(self) -> dict[int, int]:
        """The tokens of each window that is stored only at checkpoints, by the index in `groups`."""
        in_every_block = {index: group.rule for index, group in enumerate(self.groups) if group.block_tokens <= self.tokens_per_block}
        windows = [(index, rule[1]) for index, rule in in_every_block.items() if isinstance(rule, tuple)]
        # Sessions, routers and the search for branches need a part of every block.
        return dict(windows if "all" in in_every_block.values() else windows[1:])

    @functools.cached_property
    def checkpoint_blocks(self) -> int:
        """So many blocks before a checkpoint have its `windows` or states. 0: a hit can end anywhere."""
        return math.ceil(max(self.windows.values(), default=self.has_states) / self.tokens_per_block)

    @functools.cached_property
    def has_states(self) -> bool:
        return any(group.rule == "state" for group in self.groups)

    def ids_to_load(self, tables: Sequence[list[int]], first: int, end: int) -> tuple[list[int], ...]:
        """Returns, for each lane, vLLM's ids of the blocks `first` to `end - 1`. `tables`: those of the request, by group."""
        return self._ids(tables, first, end, [group.first_needed(end * self.tokens_per_block) for group in self.groups])

    def ids_to_save(self, tables: Sequence[list[int]], first: int, end: int) -> tuple[list[int], ...]:
        """As `ids_to_load`, but without `windows`, and without states: a table does not show for which tokens they are valid."""
        firsts = [math.inf if group.rule == "state" or index in self.windows else 0 for index, group in enumerate(self.groups)]
        return self._ids(tables, first, end, firsts)

    def ids_of_windows(self, tables: Sequence[list[int]], first: int, end: int, checkpoint: int) -> tuple[list[int], ...]:
        """As `ids_to_load`, but only `windows`, as far as a prefix of at least `checkpoint` blocks needs them."""
        firsts = [self._start_of_window(index, checkpoint) if index in self.windows else math.inf for index in range(len(self.groups))]
        return self._ids(tables, first, end, firsts)

    def has_windows(self, tables: Sequence[list[int]], first: int, checkpoint: int) -> bool:
        """Returns whether vLLM still has the windows of a checkpoint, from block `first` on."""
        for index in self.windows:
            group = self.groups[index]
            start = max(self._start_of_window(index, checkpoint), (first + 1) * self.tokens_per_block // group.block_tokens - group.pieces)
            if tables[group.number][start] == NULL_BLOCK:
                return False
        return True

    def _start_of_window(self, index: int, checkpoint: int) -> int:
        # A lookup requires all pieces of each block that the window touches.
        group, block = self.groups[index], max(0, checkpoint - math.ceil(self.windows[index] / self.tokens_per_block))
        return (block + 1) * self.tokens_per_block // group.block_tokens - group.pieces

    def _ids(self, tables: Sequence[list[int]], first: int, end: int, firsts: list[float]) -> tuple[list[int], ...]:
        out = []
        for index, piece in self.lanes:
            group, row = self.groups[index], []
            table = tables[group.number]
            length = len(table)
            for tokens in range((first + 1) * self.tokens_per_block, (end + 1) * self.tokens_per_block, self.tokens_per_block):
                at = tokens // group.block_tokens - group.pieces + piece
                is_there = tokens % group.block_tokens == 0 and firsts[index] <= at < length
                row.append(block if is_there and (block := table[at]) != NULL_BLOCK else -1)
            out.append(row)
        return tuple(out)

    def bytes_of(self, ids: tuple[list[int], ...], blocks: int) -> int:
        """Returns the bytes that all workers store of the first blocks."""
        sizes = (sum(self.groups[index].stage_bytes) * self.groups[index].copies for index, _ in self.lanes)
        return sum(size * (blocks - row[:blocks].count(-1)) for size, row in zip(sizes, ids))


def shape_of(vllm_config, kv_cache_config, stages: Sequence[Stage], name: str, prefill_us_per_token: int, near: bool) -> Shape:
    """Raises Unsupported with the reason if the connector does not support this configuration."""
    parallel, cache = vllm_config.parallel_config, vllm_config.cache_config
    _check(vllm_config, kv_cache_config, stages)
    tp, dcp, pcp = parallel.tensor_parallel_size, parallel.decode_context_parallel_size, parallel.prefill_context_parallel_size
    aligned_to, hash_tokens = resolve_kv_cache_block_sizes(kv_cache_config, vllm_config)
    found = {number: kv_cache_config.kv_cache_groups[number] for number in kv_cache_config.prefix_cacheable_group_ids}
    rules = {number: rule_of(group) for number, group in found.items()}
    sizes = {number: sizing_of(group).block_size * (dcp if sizing_of(group).dcp_sharded else 1) for number, group in found.items()}
    # Stored namespaces of these engines have a key for each of vLLM's smallest blocks.
    has_small_blocks = (
        vllm_config.device_config.device_type == "cpu"
        and (len(stages), len(found), hash_tokens) == (1, len(kv_cache_config.kv_cache_groups), min(sizes.values()))
        and "state" not in rules.values()
    )
    tokens_per_block = hash_tokens if has_small_blocks else aligned_to
    groups, declared = [], []
    for number, rule in rules.items():
        pages, size = [stage[number] for stage in stages], sizes[number]
        reach = tokens_per_block if rule == "all" else 1 if rule == "state" else min(rule[1] - 1, tokens_per_block)
        copies = 1 if dcp == pcp == 1 and all(each.is_replicated for each in pages) else tp * pcp
        group = StoredGroup(number, rule, size, max(1, math.ceil(reach / size)), tuple(each.bytes for each in pages), copies)
        largest, is_exact = max(group.stage_bytes), len(set(group.stage_bytes) - {0}) == 1
        groups.append(group)
        declared.append(
            kvkeep.Group(
                max(size, tokens_per_block),
                largest if is_exact else ("up_to", largest),
                rule=rule,
                ranks=group.ranks,
                replicated=tp > 1 and group.ranks == 1,
            )
        )
    algorithm = cache.prefix_caching_hash_algo
    dtype = vllm_config.model_config.dtype if cache.cache_dtype == "auto" else cache.cache_dtype
    order = stored_name_of(vllm_config, kv_cache_config.kv_cache_layout or cache.kv_cache_layout or "unknown")
    # Only the largest part of a group is declared, which does not tell how the layers are divided.
    division = f"-{digest_of([list(group.stage_bytes) for group in groups])[:16]}" if len(stages) > 1 else ""
    if near and (len(stages) > 1 or "state" in rules.values() or kv_cache_config.needs_kv_cache_zeroing):
        raise Unsupported("the option near needs one pipeline stage, and attention of one precision in all layers")
    try:
        layout = kvkeep.KvLayout(
            name,
            declared,
            dtype=str(dtype).removeprefix("torch."),
            memory_layout=f"vllm-{vllm_config.device_config.device_type}-{order}{division}",
            hash_algorithm=algorithm,
            hash_seed=resolve_none_hash_seed(get_hash_fn_by_name(algorithm)),
            tokens_per_block=tokens_per_block,
            tp=tp,
            pp=len(stages),
            cp=dcp * pcp,
            prefill_us_per_token=prefill_us_per_token,
            near_row_values=_row_values(list(map(layer_specs, found.values())), str(dtype), str(order)) if near else 0,
        )
    except (kvkeep.Error, ValueError) as e:
        raise Unsupported(str(e)) from e
    is_plain = len(kv_cache_config.kv_cache_groups) == 1 and (groups[0].rule, groups[0].block_tokens) == ("all", tokens_per_block)
    interval = aligned_to if cache.prefix_cache_retention_interval is None else cache.prefix_cache_retention_interval
    return Shape(layout, tokens_per_block, tokens_per_block // hash_tokens, tuple(groups), aligned_to, len(stages), tp * pcp, is_plain, interval)


def _check(vllm_config, kv_cache_config, stages: Sequence[Stage]) -> None:
    parallel, algorithm = vllm_config.parallel_config, vllm_config.cache_config.prefix_caching_hash_algo
    if not vllm_config.cache_config.enable_prefix_caching:
        raise Unsupported("blocks have no keys without prefix caching (--enable-prefix-caching)")
    if algorithm.startswith("xxhash") and "PYTHONHASHSEED" not in os.environ:
        raise Unsupported(f"keys made by {algorithm} differ from process to process: set PYTHONHASHSEED, or use sha256")
    if parallel.distributed_executor_backend == "external_launcher" and parallel.world_size > 1:
        raise Unsupported("with an external launcher, each rank has its own scheduler, and their hits could differ")
    if len(stages) != parallel.pipeline_parallel_size:
        raise Unsupported("vLLM's engine was not found, so the layers of the other pipeline stages are unknown")
    if any(group.host_resident or not group.enable_kv_transfer for group in kv_cache_config.kv_cache_groups):
        raise Unsupported("a part of the KV cache is in host memory (HiSparse), or closed to connectors")
    if not kv_cache_config.prefix_cacheable_group_ids:
        raise Unsupported("vLLM caches no prefixes for this model")


def _row_values(specs: list, dtype: str, layout: str) -> int:
    """Returns the number of contiguous values of one token in a page: those of all heads if the tokens come first, or those of one head."""
    if not dtype.endswith("bfloat16"):
        raise Unsupported(f"the option near needs a KV cache of bfloat16, and this one has {dtype}")
    rows = {s.page_size_bytes // (2 * s.block_size * (1 if "NH" in layout else s.num_kv_heads)) for group in specs for s in group}
    if len(rows) > 1:
        raise Unsupported("the option near needs layers whose heads have the same size")
    return rows.pop()
