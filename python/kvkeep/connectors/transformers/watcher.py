"""Notes on each cache of transformers how it was computed, because `save` is called later and cannot see that.

Hooks on the model do this, and time long prompts. They do not run in compiled code, where a cache keeps the origin
that `restore` gave it.

A cache from compiled code, or from before the store existed, is saved if it came from `restore` in the current
state, or if the model is unchanged since the store was created.
"""

from __future__ import annotations

import itertools
import logging
import os
import threading
import weakref
from collections.abc import Mapping
from typing import Any, NamedTuple, cast

import torch
from transformers import Cache, DynamicCache, PreTrainedConfig, PreTrainedModel

from ..speed import Speed
from .inputs import UNKNOWN, Inputs, Unsupported, by_name, has_media
from .state import State

log = logging.getLogger("kvkeep.transformers")

CHANGED = "the model has changed since a cache was computed, or autocast was different, so that cache is not saved"
_ATTRIBUTE = "_kvkeep_origin"
"""Holds a plain tuple, so that it survives `copy.deepcopy` and `torch.save`."""
_WATCHERS: weakref.WeakValueDictionary[int, Watcher] = weakref.WeakValueDictionary()
"""By the id of the module with the hooks. A copy of a model has the hooks too, but no watcher."""


class Origin(NamedTuple):
    """How a cache was computed."""

    watcher: bytes
    state: tuple[object, ...]
    is_seen: bool = True
    """False: nobody saw how its first tokens were computed."""
    restored: int = 0
    """The tokens that came from the store."""
    has_media: bool = False
    regular: int | None = None
    """Only this many tokens follow from their ids and the state. None: all."""
    why: str = ""
    """Why the others do not."""
    before_media: int = 0
    """The tokens that no media have affected."""


class Watcher:
    """Follows the state of a model for all its stores. Thread safe without a lock, so also across a fork."""

    def __init__(self, config: PreTrainedConfig, model: PreTrainedModel | None):
        self.config = config
        self.model = model
        self.inputs = Inputs(config, model)
        self._id = os.urandom(8)
        self._thread = threading.local()
        self._state = State(config, model, None)
        self.speed = Speed()

    @classmethod
    def of(cls, given: Any) -> Watcher:
        """Takes a configuration, a model, or a wrapper such as a `PeftModel`. Raises Unsupported."""
        if not isinstance(given, torch.nn.Module):
            return cls(given if isinstance(given, PreTrainedConfig) else given.config, None)
        for name, adapter in getattr(given, "peft_config", {}).items():
            if adapter.is_prompt_learning or adapter.peft_type == "XLORA":
                raise Unsupported(f"with the adapter {name!r}, the cache does not consist of the prompt's tokens")
        model = next((module for module in given.modules() if isinstance(module, PreTrainedModel)), given)
        # PEFT calls `forward` of the outer model directly, which skips its hooks.
        inner = getattr(model, "base_model", model)
        # OPT in turn skips its base model.
        inner = getattr(inner, "decoder", inner)
        hooked = inner if getattr(inner, "config", None) is model.config else model
        watcher = _WATCHERS.get(id(hooked))
        if watcher is None:
            watcher = _WATCHERS[id(hooked)] = cls(model.config, model)
            weakref.finalize(watcher, hooked.register_forward_pre_hook(_before, with_kwargs=True).remove)
            weakref.finalize(watcher, hooked.register_forward_hook(_after, with_kwargs=True).remove)
        return watcher

    def look(self, *, thoroughly: bool = True) -> State:
        """Returns the current state."""
        state = self._state
        if not state.holds(thoroughly=thoroughly):
            state = self._state = State(self.config, self.model, state, is_in_pass=not thoroughly)
        return state

    def autocast(self, state: State) -> str:
        """Returns the type that autocast gives to the products of this thread, unless that is the model's own."""
        for device in {stamp.device.type for stamp in state.tensors.stamps[:1] + state.tensors.stamps[-1:]}:
            is_on = torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
            if is_on and self.model is not None and torch.get_autocast_dtype(device) != self.model.dtype:
                return str(torch.get_autocast_dtype(device))
        return ""

    def origin_now(self, state: State) -> Origin:
        """Returns the origin of a cache that this thread begins to compute."""
        return Origin(self._id, (*state.key, self.autocast(state)))

    def origin_of(self, cache: Cache, state: State) -> Origin:
        """A cache whose state this watcher has not seen gets the current one, with `is_seen` False."""
        origin = Origin(*getattr(cache, _ATTRIBUTE, (b"", ())))
        if origin.watcher == self._id:
            return origin
        return origin._replace(watcher=self._id, state=self.origin_now(state).state, is_seen=False)

    def before_forward(self, inputs: Mapping[str, Any]) -> None:
        self._thread.step = None
        cache = inputs.get("past_key_values")
        if cache is None or (isinstance(cache, DynamicCache) and cache.get_seq_length() == 0):
            self._thread.origin = self.origin_now(self.look(thoroughly=False))
        if (ids := inputs.get("input_ids")) is not None:
            self._thread.step = self.speed.begin(ids.numel())

    def after_forward(self, inputs: Mapping[str, Any], cache: Cache) -> None:
        if (step := getattr(self._thread, "step", None)) is not None:
            # A GPU is still computing. Reading a value of the last layer waits for it.
            cast(Any, cache.layers[-1]).keys[..., -1:, -1:].cpu()
            self.speed.end(step)
        state = self.look(thoroughly=False)
        given = inputs.get("input_ids")
        past = max(0, cache.get_seq_length() - (inputs["inputs_embeds"] if given is None else given).shape[1])
        origin = self.origin_of(cache, state) if past else self._thread.origin
        origin = origin._replace(restored=min(origin.restored, past))
        if not origin.has_media or past <= origin.before_media:
            places = self.inputs.places(given[0].tolist()) if given is not None and has_media(inputs) else []
            origin = origin._replace(has_media=has_media(inputs), before_media=past + min(places, default=0))
        # The cache can have been cropped to its regular part.
        if origin.regular is None or past <= origin.regular:
            why = CHANGED if origin.state != self.origin_now(state).state else state.obstacle()
            is_in_state = not why
            is_shifted = origin.has_media and bool(self.inputs.positioned)
            if what := self.inputs.irregularity(inputs, past, check_positions=not is_shifted):
                why = f"tokens that were computed with {what} are not saved"
            elif self.inputs.lacks_media(inputs):
                why = "placeholder tokens that were computed without their images, video or audio are not saved"
            ids = self.inputs.computed_ids(inputs, past, check_positions=not is_shifted) if why and is_in_state else []
            regular = past + (ids.index(UNKNOWN) if UNKNOWN in ids else 0)
            origin = origin._replace(regular=regular if why else None, why=why)
        mark(cache, origin)


def mark(cache: Cache, origin: Origin) -> None:
    setattr(cache, _ATTRIBUTE, tuple(origin))


def _before(module: torch.nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    if not torch.compiler.is_compiling() and (watcher := _WATCHERS.get(id(module))) is not None:
        try:
            watcher.before_forward(by_name(module, args, kwargs))
        except Exception:
            # The model must keep working. The same error occurs after the pass, where it spoils the cache.
            log.debug("kvkeep: a forward pass could not be followed", exc_info=True)


def _after(module: torch.nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Any) -> None:
    if torch.compiler.is_compiling() or (watcher := _WATCHERS.get(id(module))) is None:
        return
    outputs = output.values() if isinstance(output, Mapping) else output if isinstance(output, tuple) else ()
    caches = (each for each in itertools.chain(outputs, kwargs.values(), args) if isinstance(each, DynamicCache))
    if (cache := next(caches, None)) is not None:
        try:
            watcher.after_forward(by_name(module, args, kwargs), cache)
        except Exception as e:  # noqa: BLE001  (the model must keep working)
            why = f"a cache is not saved, because its forward pass could not be followed: {e!r}"
            mark(cache, Origin(b"", (), regular=0, why=why))
