"""Where the chunks of vLLM's host pool have floating-point values.

All groups share the pool, so the bytes that a chunk does not use are left over from chunks with other types.
"""

from __future__ import annotations

from typing import Any

import kvkeep

from ..finite import Run, value_layout
from ..vllm.values import PageValues, runs_of


def chunk_layouts(
    config: Any, chunk_bytes: int, workers: list[list[list[PageValues]]]
) -> dict[int, kvkeep.ValueLayout | None]:
    """Returns a layout for each group whose chunks are understood. `workers`: the pages by worker and group."""
    groups = {group.group_id: [worker[group.group_id] for worker in workers] for group in config.groups}
    pages = {page for group in groups.values() for worker in group for page in worker}
    slot_bytes = config.worker_kv_bytes_per_block
    types = {run.dtype for page in pages for run in page.runs}
    is_plain = len(types) == 1 and all(sum(run.bytes for run in page.runs) == page.bytes for page in pages)
    # Each worker then has a slot, which holds the pages of a group from its start on.
    has_slots = config.cache.blocks_per_chunk == 1 and not config.canonical_layout
    has_slots &= len({page.bytes for page in pages}) == 1 and config.kv_cache_layout not in ("LHBNC", "BHLNC")
    layouts = {}
    for number, group in groups.items():
        if is_plain and all(sum(page.bytes for page in worker) == slot_bytes for worker in group):
            # The order does not matter, and nothing ever writes to the end by which vLLM aligns a chunk.
            layouts[number] = value_layout([Run(0, chunk_bytes, *types)])
        elif has_slots and len(set(group[0])) == 1 and all(worker == group[0] for worker in group):
            slots = range(min(len(group), chunk_bytes // slot_bytes))
            layouts[number] = value_layout(run for slot in slots for run in runs_of(group[0], slot * slot_bytes))
    return layouts
