"""Where windows and recurrent states are stored: at the end of a prompt, and where it branches off an earlier one.

A hit must end at such a checkpoint. Checkpoints are numbers of blocks.

| checkpoint | windows | states |
|---|---|---|
| the last whole block of a prompt | yes | yes |
| where a prompt branches off one in the server or in vLLM's own cache | yes | yes |
| the last whole block of an answer | yes | no |
| every `--prefix-cache-retention-interval` tokens | yes | if a step ends there |

A node sees diverging prompts only among its own blocks, and requests for prompt logprobs make no checkpoint there.
A model without full attention stores its windows for every block, and the tier stores whatever vLLM offloads.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from .layout import Shape
from .request_state import RequestState

_UNSTABLE_TOKENS = 16
"""The next turn can lack this many of a prompt's last tokens, because chat templates open an answer with their own."""


class Checkpoints:
    def __init__(self, shape: Shape):
        self._shape = shape
        self._shortest = -(-min(shape.windows.values(), default=0) // shape.tokens_per_block)

    def within(self, tokens: int) -> int:
        """Returns the last position within these tokens at which a hit can end."""
        return max(0, tokens - tokens % self._shape.aligned_to) // self._shape.tokens_per_block

    def ask_for_state(self, state: RequestState, computed_tokens: int) -> None:
        """Makes vLLM end a step at the next branch, and offer its recurrent state. It takes one branch at a time."""
        if self._shape.has_states and (ahead := [tokens for tokens in state.branches if tokens > computed_tokens]):
            state.request.shared_prefix_boundary = min(ahead)

    def of_windows(self, state: RequestState, end: int) -> Iterator[tuple[int, int]]:
        """Yields the first and the last checkpoint of each run whose windows have no gap between them, in order.
        Those whose windows begin after `end` can be missing."""
        request = state.request
        prompt = state.request.num_prompt_tokens
        runs = [(self.within(prompt - _UNSTABLE_TOKENS), self.within(prompt))]
        branches = (*state.branches, request.shared_prefix_boundary)
        # A preempted request also finds its own answer.
        runs += [(self.within(tokens), self.within(tokens)) for tokens in branches if tokens <= prompt]
        if every := self.within(self._shape.checkpoint_interval):
            limit = min(end + self._shape.checkpoint_blocks, self.within(prompt + request.max_tokens))
            runs += [(at, at) for at in range((state.with_window // every + 1) * every, limit + 1, every)]
        (first, last), *later = sorted(runs)
        for begins, ends in later:
            if begins - self._shortest > last:
                yield first, last
                first = begins
            last = max(last, ends)
        yield first, last


class ComingStates:
    """The recurrent states that running prompts are about to reach. Their steps end early, which leaves room for a
    request that would compute the same tokens again."""

    def __init__(self, shape: Shape):
        self._shape = shape
        self._prompts: dict[str, RequestState] = {}

    def add(self, state: RequestState) -> None:
        if self._shape.has_states:
            self._prompts = {name: each for name, each in self._prompts.items() if _is_in_prompt(each.request)}
            self._prompts[state.request.request_id] = state

    def serve(self, request: Any, hit_tokens: int) -> bool:
        """Returns whether one of them would lengthen this hit."""
        size = self._shape.tokens_per_block
        for state in self._prompts.values():
            other = state.request
            for tokens in (*state.branches, other.num_prompt_tokens - 1) if _is_in_prompt(other) else ():
                if max(hit_tokens, other.num_computed_tokens) < tokens - tokens % size < request.num_tokens:
                    end = tokens // size * self._shape.hashes_per_block
                    if (last := request.block_hashes[end - 1 : end]) and last == other.block_hashes[end - 1 : end]:
                        return True
        return False


def _is_in_prompt(request: Any) -> bool:
    has_blocks = request.status.name == "RUNNING" or (request.num_computed_tokens > 0 and not request.is_finished())
    return bool(has_blocks and request.num_computed_tokens < request.num_prompt_tokens)
