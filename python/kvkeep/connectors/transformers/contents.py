"""Tracks the tokens in a cache that `restore` returned, and fits the cache to the forward passes that receive it.

transformers appends whatever it is fed, so tokens that are fed again would be in the cache twice, without an error.

| call | result |
|---|---|
| assisted generation, `prefill_chunk_size`, `use_cache=False`, `model(...)` with the prompt of `restore`, or with a mask for the whole sequence | Cached tokens are skipped, or recomputed if the call returns their logits, hidden states or attentions |
| `use_cache=False` with guidance, padding or custom positions | The cache is emptied and not used, because it could change the result |
| beams, several returned sequences, a batch | The cache is repeated for each row. `save(out.sequences[0], cache)` stores what all rows share |
| `generate` with another prompt or with padding, as in a pipeline or a retry | The cache is used up to the first difference |
| any other `model(...)` without a mask or positions | The tokens follow the cached ones, as with any cache. If they repeat its first 32, the call raises `Unsupported` |
| cached media must be recomputed, and the call lacks them | `Unsupported`: pass all inputs instead of `remaining_inputs` |
| `cache_implementation` | transformers rejects it together with any cache |
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from transformers import DynamicCache

from .inputs import UNKNOWN, Inputs, Unsupported, has_media, media_of, sliced

log = logging.getLogger("kvkeep.transformers")

_ATTRIBUTE = "_kvkeep_contents"
"""Holds a plain dictionary, so that it survives `copy.deepcopy` and `torch.save`."""
_NO_COINCIDENCE = 32
"""A continuation can repeat a cache with fewer tokens by chance."""
_OF_ALL_TOKENS = ("output_hidden_states", "output_attentions", "output_router_logits")


class Contents:
    """A view of a restored cache and of the notes on it."""

    def __init__(self, cache: DynamicCache):
        self.cache = cache
        self._notes = getattr(cache, _ATTRIBUTE)
        self.ids: list[int] = self._notes["ids"]
        """Noted before each pass. The cache has fewer after a crop or an exception, and more after an unseen pass."""

    @staticmethod
    def track(cache: DynamicCache, model_type: str, prompt: list[int], inputs: Mapping[str, Any] | None = None) -> None:
        """Begins with a cache that holds a prefix of the prompt, and the media among `inputs`."""
        notes = {"ids": prompt[: cache.get_seq_length()], "prompt": prompt, "media": media_of(inputs or {})}
        setattr(
            cache, _ATTRIBUTE, notes | {"model": model_type, "had_media": False, "is_generating": False, "pass": None}
        )

    @classmethod
    def among(cls, *arguments: object) -> Contents | None:
        """Finds the cache by its type, because releases name the argument differently."""
        return next((cls(a) for a in arguments if isinstance(a, DynamicCache) and hasattr(a, _ATTRIBUTE)), None)

    def is_for(self, model: Any) -> bool:
        """The language model within one that reads images has another type, and gets no token ids."""
        return bool(model.config.model_type == self._notes["model"])

    @property
    def length(self) -> int:
        """An interrupted pass leaves further tokens in the first layers."""
        return int(min(layer.get_seq_length() for layer in self.cache.layers))

    @property
    def _rows(self) -> int:
        return len(self.cache.layers[0].keys) if self.cache.get_seq_length() else 0

    def matching(self, ids: Sequence[int], start: int = 0) -> int:
        """Returns how many of these tokens every row of the cache is known to hold, from position `start` on."""
        return _common(ids, self.ids[start : self.length])

    def name(self, ids: list[int]) -> int:
        """As `matching`, but takes the caller's word for the tokens of passes in compiled functions."""
        matching = self.matching(ids)
        length = self.length
        if not (matching == len(self.ids) < min(length, len(ids)) and self._rows == 1):
            return matching
        if length <= len(ids):
            self.ids[:] = ids[:length]
        return length

    def media_for(self, prompt: list[int]) -> dict[str, Any]:
        """Returns what `remaining_inputs` has left out, if this is the prompt of `restore`."""
        return dict(self._notes["media"]) if prompt == self._notes["prompt"] else {}

    def expect(self, prompt: list[int], *, is_generating: bool) -> None:
        self._notes.update({"prompt": prompt, "media": {}, "is_generating": is_generating, "pass": None})

    def rewind(self, tokens: int, prompt: list[int], inputs: Mapping[str, Any], model: Inputs) -> int:
        """Keeps at most `tokens` tokens, from which the model can continue the prompt, and returns their number."""
        places = model.places(prompt)
        held = model.places(self.ids[: self.length])
        dropped = range(tokens, self.length)
        if places and has_media(inputs):
            # Media belong to the placeholders that the model computes, unless they are those of a later turn.
            if not (held and held[-1] < tokens <= places[-1]):
                tokens = 0 if model.positioned else min(tokens, places[0])
        elif (held or self._notes["had_media"]) and any(n in dropped for n in places):
            raise Unsupported(
                "this call computes the tokens of cached images, video or audio again: pass all that the processor "
                "returned, without remaining_inputs"
            )
        for layer in self.cache.layers:
            if tokens:
                layer.crop(min(0, tokens - layer.get_seq_length()))
            else:
                layer.reset()
        del self.ids[tokens:]
        return tokens

    def spread(self, rows: int) -> None:
        """Gives the cache this number of rows, provided that those which it has are equal."""
        if self._rows not in (0, rows) and (self._rows == 1 or self.matching(self.ids) == self.length):
            self.cache.batch_select_indices([0] * rows)

    def before_forward(self, inputs: dict[str, Any], model: Inputs) -> dict[str, Any]:
        """Returns the inputs, without the cached tokens whose outputs nobody reads. Idempotent. Raises Unsupported."""
        has_ids = inputs.get("input_ids") is not None
        given = inputs.get("input_ids" if has_ids else "inputs_embeds")
        if not isinstance(given, torch.Tensor) or given.dim() != (2 if has_ids else 3) or not given.numel():
            return inputs
        rows, count = given.shape[:2]
        fed = given[0].tolist() if has_ids else [UNKNOWN] * count
        start = self._start_of(fed, inputs, model.config)
        if start < self.cache.get_seq_length():
            matching = self.matching(model.regular_ids(inputs, start), start)
            unread = min(matching, _unread(count, inputs, model.config))
            skipped = self.rewind(start + unread, self.ids[:start] + fed, inputs, model) - start
            if skipped < 0 or start > self.length:
                raise Unsupported(f"the cache cannot go back to token {start}: feed the whole prompt")
            if skipped < max(1, matching):
                warn_once("a forward pass begins before the end of its cache, so cached tokens are computed again")
            inputs = sliced(inputs, slice(skipped, None))
            start = start + skipped
            fed = fed[skipped:]
        self.spread(rows)
        if start <= len(self.ids):
            self.ids[start:] = model.computed_ids(inputs, start)
            is_answer = self._notes["is_generating"] and start >= len(self._notes["prompt"])
            if is_answer and model.misplaces_answer(self.ids[start - 1 : start]):
                self.ids[start] = UNKNOWN
        self._notes["pass"] = start, fed
        self._notes["had_media"] |= has_media(inputs)
        if model.positioned and inputs.get("position_ids") is None:
            if not start:
                model.forget_positions()
            elif isinstance(mask := inputs.get("attention_mask"), torch.Tensor) and mask.dim() == 2 and mask.all():
                # With M-RoPE, the model would derive positions for the cached tokens too, and fail.
                inputs = inputs | {"attention_mask": None}
        return inputs

    def _start_of(self, fed: list[int], inputs: Mapping[str, Any], config: Any) -> int:
        """Returns the place of the first fed token in the sequence."""
        end: int = self.cache.get_seq_length()
        mask = inputs.get("attention_mask")
        positions = inputs.get("position_ids")
        if mask is not None:
            if not isinstance(mask, torch.Tensor) or mask.dim() != 2 or not 0 <= mask.shape[1] - len(fed) < end:
                return end
            # FlashAttention ignores a mask without padding, so programs get away with one for the new tokens alone.
            if "flash" not in (config._attn_implementation or "") or not mask.all():
                if fed == self._notes["prompt"][end:] and not self._notes["is_generating"]:
                    raise Unsupported(f"attention_mask must also cover the {end} cached tokens")
                return int(mask.shape[1]) - len(fed)
        if positions is not None and positions.dim() == 2:
            start = int(positions[0, 0])
            return start if 0 <= start < end and self.ids[start : start + 1] == fed[:1] != [UNKNOWN] else end
        return self._start_by_ids(fed, end)

    def _start_by_ids(self, fed: list[int], end: int) -> int:
        prompt = self._notes["prompt"]
        if self._notes["pass"] == (self.length, fed):
            # The call of the outer model has noted this pass, or it was interrupted.
            return self.length
        if self._notes["is_generating"]:
            return 0 if end < len(prompt) <= len(fed) else end
        if end < len(prompt):
            if fed[: len(prompt)] == prompt:
                return 0
            if _common(fed, prompt[end:]) == min(len(fed), len(prompt) - end):
                return end
            # Later, a generated token can equal the first one of the prompt.
            if fed == prompt[: len(fed)] and (self._notes["pass"] is None or len(fed) >= _NO_COINCIDENCE):
                return 0
        if len(fed) >= _NO_COINCIDENCE and (same := self.matching(fed)) >= _NO_COINCIDENCE:
            raise Unsupported(
                f"input_ids begins with the {same} tokens that open the cache: feed only the new ones, or pass an "
                "attention_mask for the whole sequence, which shows whether they are meant to be repeated"
            )
        return end


@functools.cache
def warn_once(message: str) -> None:
    log.warning("kvkeep: %s", message)


def _unread(count: int, inputs: Mapping[str, Any], config: Any) -> int:
    """Returns the number of leading tokens for which a pass returns nothing."""
    logits = inputs.get("logits_to_keep")
    if not isinstance(logits, int) or not logits or inputs.get("labels") is not None:
        return 0
    if any(inputs.get(name) or getattr(config, name, False) for name in _OF_ALL_TOKENS):
        return 0
    return max(0, count - logits)


def _common(a: Sequence[int], b: Sequence[int]) -> int:
    return next((n for n, (x, y) in enumerate(zip(a, b)) if x != y or x == UNKNOWN), min(len(a), len(b)))
