"""Decides which blocks of a request to save, and when."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from ..binding import Binding
from .handover import Handovers
from .layout import Shape
from .messages import Save
from .metrics import Stats
from .request_state import RequestKeys, RequestState
from .saves import Ended, Saves

CROWD, _GATHERED = 32, 8
"""With so many requests in a step, the blocks of an answer are saved this many at a time, because each save takes the engine's thread."""

Tables = Callable[[str], Sequence[Any]]
"""Returns the block ids of a request, by group."""


class Saver:
    """Used by the scheduler's thread only."""

    def __init__(
        self, shape: Shape, keys: RequestKeys, saves: Saves, handovers: Handovers, binding: Binding, stats: Stats
    ):
        self._shape, self._keys, self._saves = shape, keys, saves
        self._handovers, self._binding, self._stats = handovers, binding, stats
        self._begun: list[Save] = []

    def take_begun(self) -> list[Save]:
        """Returns the saves for the step that is being built."""
        begun, self._begun = self._begun, []
        return begun

    def save(self, state: RequestState, tokens: int, block_ids: Tables) -> None:
        full = self._keys.whole_blocks(state, state.request.num_computed_tokens + tokens)
        if full <= state.saved or not self._keys.extend(state):
            return
        first, state.saved = state.saved, full
        # The request that computed a block of vLLM's own cache has usually saved it. A handover waits for its own saves.
        shared = min(full, state.local_tokens // self._shape.tokens_per_block)
        if first < shared and not state.hands_over:
            keys, size = self._keys.between(state, first, shared), state.key_len
            first += self._saves.saved_since((keys[at : at + size] for at in range(0, len(keys), size)), state.known_at)
        if first < full:
            self._begin_save(
                state, first, full, self._shape.ids_to_save(block_ids(state.request.request_id), first, full)
            )

    def gather(self, state: RequestState, full: int) -> bool:
        """Returns whether the new blocks of an answer wait for further ones. Sessions and handovers need theirs at the end."""
        request, per_block = state.request, self._shape.tokens_per_block
        first, last = (
            request.num_prompt_tokens // per_block,
            (request.num_prompt_tokens + request.max_tokens - 1) // per_block,
        )
        if (
            first <= state.saved
            and full < min(last, state.saved + _GATHERED)
            and not (state.hints.session or state.hands_over)
        ):
            state.filled = full
        return state.filled == full

    def save_rest(self, state: RequestState, block_ids: Tables) -> None:
        """For a request that has ended, and still has all its blocks."""
        if state.request.status.name == "FINISHED_LENGTH_CAPPED":
            # The key of a block that the last step has filled was unknown when that step was built.
            state.filled = (state.request.num_tokens - 1) // self._shape.tokens_per_block
        first, end = state.saved, min(state.filled, self._keys.whole_blocks(state, state.request.num_computed_tokens))
        if first < end and self._keys.extend(state):
            ids = self._shape.ids_to_save(block_ids(state.request.request_id), first, end)
            self._saves.begin_later(self._new_save(state, first, end, ids))

    def save_states(self, state: RequestState, offers: list[tuple[int, int, int]]) -> None:
        """`offers`: the states that vLLM keeps in its own cache, each with group, block id and number of tokens."""
        shape = self._shape
        if not self._keys.extend(state):
            return
        for tokens in sorted({tokens for _, _, tokens in offers}):
            end = self._keys.whole_blocks(state, tokens)
            # vLLM also offers the state that was just loaded.
            if end * shape.tokens_per_block == tokens and end != state.with_state:
                blocks = {group: block for group, block, at in offers if at == tokens}
                ids = tuple([blocks.get(shape.groups[index].number, -1)] for index, _ in shape.lanes)
                self._begin_save(state, end - 1, end, ids, is_state=True)
                state.with_state = max(state.with_state, end)

    def _new_save(
        self, state: RequestState, first: int, end: int, ids: tuple[list[int], ...], is_state: bool = False
    ) -> Save:
        request, blocks = state.request, self._keys.blocks(state, first, end, ids)
        parent = self._keys.between(state, first - 1, first) if first else None
        about = (request.num_prompt_tokens, state.hints, state.traceparent, is_state)
        return Save(self._saves.number(), request.request_id, blocks, parent, first, *about)

    def _begin_save(
        self, state: RequestState, first: int, end: int, ids: tuple[list[int], ...], is_state: bool = False
    ) -> None:
        save = self._new_save(state, first, end, ids, is_state)
        self._saves.begin(save, state, hold=state.hands_over and self._binding.is_ready)
        self._begun.append(save)
        state.saving += 1

    def usable_blocks(self, state: RequestState) -> int:
        """Returns the length of the longest prefix that another engine can load when the saves have ended."""
        blocks = min(state.saved, state.with_state) if self._shape.has_states else state.saved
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

    def end(self, ended: Ended) -> None:
        save, state = ended.save, ended.request
        self._stats.count("save_blocks", 0 if save.is_state else ended.stored)
        self._stats.count("save_bytes", self._shape.bytes_of(save.blocks.ids, ended.stored))
        if ended.is_repeated:
            self._stats.count("save_repeated_blocks", ended.stored)
        else:
            self._stats.count(
                "save_abandoned_blocks" if ended.abandoned else "save_refused_blocks", len(save.blocks) - ended.stored
            )
        if isinstance(state, RequestState):
            state.saving -= 1
            self.protect(state)
