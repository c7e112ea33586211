"""Decides which blocks of a request to save, and when.

A save begins after the step that fills a block, and a shared prefix is saved once. While 32 or more requests run on
a model with only full attention, answers without a session are saved eight blocks at a time, and at their end.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from ..binding import Binding
from .checkpoints import Checkpoints
from .handover import Handovers
from .layout import Shape
from .lookups import Found
from .messages import Save
from .metrics import Stats
from .provenance import EVERYTHING, Provenance
from .request_state import RequestKeys, RequestState
from .saves import Ended, Saves

CROWD = 32
"""With this many requests in a step, the blocks of an answer are saved in batches, because each save takes the engine's thread."""
_GATHERED = 8
"""Number of an answer's blocks in one batch."""

Tables = Callable[[str], Sequence[Any]]
"""Returns the block ids of a request, by group."""


class Saver:
    """Used by the scheduler's thread only."""

    def __init__(
        self,
        shape: Shape,
        keys: RequestKeys,
        saves: Saves,
        handovers: Handovers,
        provenance: Provenance,
        binding: Binding,
        stats: Stats,
    ):
        self._shape = shape
        self._keys = keys
        self._saves = saves
        self._handovers = handovers
        self._provenance = provenance
        self._binding = binding
        self._stats = stats
        self._checkpoints = Checkpoints(shape)
        self._planned: list[tuple[RequestState, Save]] = []

    def begin_planned(self) -> list[Save]:
        """Returns the saves for the step that is being built."""
        planned = self._planned
        self._planned = []
        for state, save in planned:
            self._saves.begin(save, state, hold=state.hands_over and self._binding.is_ready)
        self._saves.release_ended()
        return [save for _, save in planned]

    def release_blocks(self) -> None:
        """Gives up the saves of ended requests that no step has begun yet."""
        planned = self._planned
        self._planned = []
        for state, save in planned:
            self.end(Ended(save, state, 0, abandoned=True, is_repeated=False))
        self._saves.release_all()

    def find_branch(self, state: RequestState, found: Found, hit_tokens: int) -> None:
        """Notes where the prompt leaves the stored ones. vLLM notices this only for those in its own cache."""
        # A block has a tier if any of its parts is stored.
        hit = found.prefix.prefix_blocks
        shared = hit + (found.prefix.tiers[hit:] + b"\0").index(0)
        shared += self._saved_by_others(state, shared, len(state.keys) // state.key_len)
        state.branches = (shared * self._shape.tokens_per_block, state.request.shared_prefix_boundary)
        if (limit := state.limits.save_tokens) and limit < state.request.num_prompt_tokens:
            # Without a checkpoint at the limit, no hit could use the blocks before it.
            state.branches += (self._checkpoints.within(limit) * self._shape.tokens_per_block,)
        self._checkpoints.ask_for_state(state, hit_tokens)

    def save(self, state: RequestState, tokens: int, block_ids: Tables) -> None:
        full = self._savable(state, state.request.num_computed_tokens + tokens)
        if full <= state.saved or not self._keys.extend(state):
            return
        first = state.saved
        tables = block_ids(state.request.request_id)
        state.saved = full
        # The request that computed a block of vLLM's own cache has usually saved it. A handover waits for its own saves.
        if not state.hands_over:
            first += self._saved_by_others(state, first, min(full, state.local_tokens // self._shape.tokens_per_block))
        if first < full:
            self._plan(state, first, full, self._shape.ids_to_save(tables, first, full))
        if self._shape.windows:
            for checkpoint, last in self._checkpoints.of_windows(state, full):
                self._save_windows(state, tables, checkpoint, min(last, full))

    def _savable(self, state: RequestState, tokens: int) -> int:
        """Returns how many blocks within these tokens may be saved now."""
        vouched = self._provenance.vouched_tokens(state.request)
        return self._keys.whole_blocks(state, state.limits.savable(min(tokens, vouched)))

    def count_unvouched(self, state: RequestState) -> None:
        """For a request that has ended."""
        request = state.request
        if self._provenance.vouched_tokens(request) == EVERYTHING or not self._keys.extend(state):
            return
        computed = request.num_computed_tokens
        blocks = self._keys.whole_blocks(state, state.limits.savable(computed))
        tokens = max(0, blocks - max(state.saved, self._savable(state, computed))) * self._shape.tokens_per_block
        self._stats.count("unvouched_tokens", tokens)
        if tokens and (namespace := self._binding.usable) is not None:
            namespace.report_prompt(None, blocks=0, own=0, unvouched_tokens=tokens)

    def _saved_by_others(self, state: RequestState, first: int, end: int) -> int:
        keys = self._keys.between(state, first, end)
        size = state.key_len
        return self._saves.saved_since((keys[at : at + size] for at in range(0, len(keys), size)), state.known_at)

    def _save_windows(self, state: RequestState, tables: Sequence[Any], checkpoint: int, end: int) -> None:
        if (first := max(state.with_window, checkpoint - self._shape.checkpoint_blocks)) < end:
            state.with_window = end
            self._plan(
                state, first, end, self._shape.ids_of_windows(tables, first, end, checkpoint), is_checkpoint=True
            )

    def gather(self, state: RequestState, full: int) -> bool:
        """Returns whether the new blocks of an answer wait for further ones. Sessions and handovers need theirs at the end."""
        request = state.request
        per_block = self._shape.tokens_per_block
        first = request.num_prompt_tokens // per_block
        last = (request.num_prompt_tokens + request.max_tokens - 1) // per_block
        if (
            first <= state.saved
            and full < min(last, state.saved + _GATHERED)
            and not (state.hints.session or state.hands_over)
        ):
            state.filled = full
        return state.filled == full

    def save_rest(self, state: RequestState, block_ids: Tables) -> None:
        """For a request that has ended, and still has its blocks. The next turn continues after its answer."""
        request = state.request
        planned = len(self._planned)
        if request.status.name in ("FINISHED_LENGTH_CAPPED", "FINISHED_STOPPED"):
            # The key of a block that the last step has filled was unknown when that step was built.
            state.filled = (request.num_tokens - 1) // self._shape.tokens_per_block
        savable = self._savable(state, request.num_computed_tokens)
        end = min(max(state.saved, state.filled), savable)
        if not end or not self._keys.extend(state):
            return
        tables = block_ids(request.request_id)
        if state.saved < end:
            self._plan(state, state.saved, end, self._shape.ids_to_save(tables, state.saved, end))
            state.saved = end
        checkpoint = self._checkpoints.within(end * self._shape.tokens_per_block)
        if state.with_window < checkpoint and self._shape.has_windows(tables, state.with_window, checkpoint):
            self._save_windows(state, tables, checkpoint, checkpoint)
        for _, save in self._planned[planned:]:
            self._saves.hold_ended(save)

    def save_states(self, state: RequestState, offers: list[tuple[int, int, int]]) -> None:
        """`offers`: the states that vLLM keeps in its own cache, each with group, block id and number of tokens."""
        shape = self._shape
        self._checkpoints.ask_for_state(state, max(tokens for _, _, tokens in offers))
        if not self._keys.extend(state):
            return
        for tokens in sorted({tokens for _, _, tokens in offers}):
            end = self._savable(state, tokens)
            # vLLM also offers the state that was just loaded.
            if end * shape.tokens_per_block == tokens and end != state.with_state:
                blocks = {group: block for group, block, at in offers if at == tokens}
                ids = tuple([blocks.get(shape.groups[index].number, -1)] for index, _ in shape.lanes)
                self._plan(state, end - 1, end, ids, is_checkpoint=True)
                state.with_state = max(state.with_state, end)

    def _plan(
        self, state: RequestState, first: int, end: int, ids: tuple[list[int], ...], is_checkpoint: bool = False
    ) -> None:
        request = state.request
        blocks = self._keys.blocks(state, first, end, ids)
        parent = self._keys.between(state, first - 1, first) if first else None
        about = (request.num_prompt_tokens, state.hints, state.traceparent, is_checkpoint)
        self._planned.append((state, Save(self._saves.number(), request.request_id, blocks, parent, first, *about)))
        state.saving += 1

    def usable_blocks(self, state: RequestState) -> int:
        """Returns the length of the longest prefix that another engine can load when the saves have ended."""
        blocks = min(state.saved, state.with_state) if self._shape.has_states else state.saved
        if self._shape.windows:
            blocks = min(blocks, state.with_window)
        return blocks - blocks % (self._shape.aligned_to // self._shape.tokens_per_block)

    def protect(self, state: RequestState) -> None:
        """Protects the blocks of a handover as soon as the request and its saves have ended."""
        if (
            state.hands_over
            and not state.saving
            and state.request.is_finished()
            and (blocks := self.usable_blocks(state))
        ):
            self._handovers.protect(self._keys.between(state, 0, blocks), state.key_len)

    def _stop_at(self, state: RequestState, blocks: int) -> None:
        """The request saves nothing further, and neither its session nor a decode engine waits for later blocks."""
        state.limits = replace(state.limits, save_tokens=state.limits.savable(blocks * self._shape.tokens_per_block))
        state.saved = min(state.saved, blocks)
        if state.with_state > blocks:
            state.with_state = 0

    def end(self, ended: Ended) -> None:
        save = ended.save
        state = ended.request
        self._stats.count("save_blocks", 0 if save.is_checkpoint else ended.stored)
        self._stats.count("save_bytes", self._shape.bytes_of(save.blocks.ids, ended.stored))
        if ended.is_repeated:
            self._stats.count("save_repeated_blocks", ended.stored)
        else:
            self._stats.count(
                "save_abandoned_blocks" if ended.abandoned else "save_refused_blocks", len(save.blocks) - ended.stored
            )
        if isinstance(state, RequestState):
            if ended.not_finite:
                self._stop_at(state, save.first + ended.stored)
            state.saving -= 1
            if state.all_saved is not None and not state.saving:
                state.all_saved.set()
            self.protect(state)
