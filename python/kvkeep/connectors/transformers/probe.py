"""Compares the KV cache that a model of transformers computes with the stored one (docs/concepts/identity.md).

With a configuration instead of a model, a changed model, or a group of several processes, `save` instead compares
recomputed blocks with the stored ones, at most once a minute.
"""

from __future__ import annotations

import inspect
import logging
import time
from typing import Any

import torch
from transformers import Cache, DynamicCache

import kvkeep
from kvkeep import _native

from ..comparison import PROBE_TOKENS, Comparison, Sketch, probe_ids
from .threads import on_new_threads

log = logging.getLogger("kvkeep.transformers")

BLOCK_EVERY = 60.0
"""Seconds between two comparisons of a block."""
_RETRY_AFTER = 1.0
_SPARE_POSITIONS = 8
"""Some tables of learned positions begin with an offset."""


class SkippingCache(DynamicCache):
    """Makes a model continue at a late position, without computing the tokens in between."""

    skipped = 0

    def skip_to(self, length: int) -> None:
        """Lets the next probe end shortly before this length."""
        self.skipped += length - _SPARE_POSITIONS - PROBE_TOKENS - self.get_seq_length()

    def get_seq_length(self, *args: Any, **kwargs: Any) -> int:
        return int(super().get_seq_length(*args, **kwargs)) + self.skipped

    def get_mask_sizes(self, *args: Any, **kwargs: Any) -> tuple[int, int]:
        length, offset = super().get_mask_sizes(*args, **kwargs)
        return length, offset + self.skipped


def sketch_of(cache: Cache, tokens: slice = slice(None), sequence: int = 0) -> Sketch:
    layers: Any = cache.layers
    return Sketch.of([states[sequence, :, tokens] for layer in layers for states in (layer.keys, layer.values)])


def compute(model: Any) -> tuple[Sketch, dict[int, Sketch]]:
    """Returns the sketches of the probe at the beginning and at the end of the model's context. It leaves the model and
    the random generator as they were."""

    def work(model: Any) -> tuple[Sketch, dict[int, Sketch]]:
        embeddings = model.get_input_embeddings().weight
        config = model.config.get_text_config(decoder=True)
        ids = probe_ids(PROBE_TOKENS, config.vocab_size)
        cache = SkippingCache(config=model.config)
        more = {"logits_to_keep": 1} if "logits_to_keep" in inspect.signature(model.forward).parameters else {}
        positions = [(module, module.rope_deltas) for module in model.modules() if "rope_deltas" in vars(module)]

        def feed() -> Sketch:
            try:
                # The images of the program's last prompt would shift the positions.
                for module, _ in positions:
                    module.rope_deltas = None
                with torch.no_grad(), torch.random.fork_rng(devices=[]):
                    tokens = torch.tensor([ids], device="cpu" if embeddings.is_meta else embeddings.device)
                    before = cache.layers[0].get_seq_length()
                    model(input_ids=tokens, past_key_values=cache, use_cache=True, **more)
            finally:
                for module, deltas in positions:
                    module.rope_deltas = deltas
            return sketch_of(cache, slice(before, None))

        early = feed()
        # The context is part of the identity, so all engines of a namespace have the longest length in common.
        if lengths := _native._late_lengths(max(0, getattr(config, "max_position_embeddings", None) or 0)):
            try:
                cache.skip_to(lengths[-1])
                return early, {lengths[-1]: feed()}
            except Exception as e:  # noqa: BLE001  (the code of any model runs here)
                log.warning("kvkeep: the probe omits late positions, because the model cannot skip tokens: %r", e)
        return early, {}

    # A new thread also has no autocast.
    return on_new_threads(work, [model])[0]


class Probe:
    """The comparisons of one store. Its lock protects them."""

    def __init__(self, tolerance: float, deadline: float):
        self.comparison = Comparison(tolerance, log)
        self._deadline = deadline
        self.hooks: tuple[int, ...] | None = None
        """The hooks with which the probe ran. None: it has not run."""
        self._sketches: tuple[Sketch, dict[int, Sketch]] | None = None
        self._has_passed = False
        self._retry_at = self._block_at = 0.0

    def run(self, model: torch.nn.Module | None, hooks: tuple[int, ...]) -> None:
        """Computes the probe if that is possible."""
        sketches = None
        group = torch.distributed
        if group.is_available() and group.is_initialized() and group.get_world_size() > 1:
            # A forward pass could wait for the other processes for ever.
            log.info("kvkeep: a distributed model computes no probe, so blocks are compared instead")
        elif model is not None:
            try:
                sketches = compute(model)
            except Exception as e:  # noqa: BLE001  (the code of any model runs here)
                log.warning("kvkeep: the probe failed, so blocks are compared instead: %r", e)
        self._sketches = sketches
        self._has_passed = False
        self.hooks = hooks

    def allows(self, namespace: kvkeep.Namespace) -> bool:
        """Returns whether blocks may be loaded and saved. Compares the probe if that is due."""
        if self._sketches is not None and time.monotonic() >= self._retry_at:
            try:
                # A frozen server would keep the call for its whole deadline.
                if namespace.describe()["state"] == "ready":
                    early, late = self._sketches
                    call = kvkeep.Call(deadline=self._deadline)
                    self._has_passed = self.comparison.with_probe(namespace, early, call, late)
                    self._sketches = None
            except kvkeep.Error as e:
                self._retry_at = time.monotonic() + _RETRY_AFTER
                if not e.retryable and e.kind != "stale_weights":
                    log.warning("kvkeep: the probe cannot be compared, so blocks are compared instead: %s", e)
                    self._sketches = None
        return self._sketches is None and not self.comparison.mismatches

    def wants_block(self, is_probed_identity: bool) -> bool:
        """Returns whether to compare a block that was computed although it is stored."""
        if (is_probed_identity and self._has_passed) or time.monotonic() < self._block_at:
            return False
        self._block_at = time.monotonic() + BLOCK_EVERY
        return True
