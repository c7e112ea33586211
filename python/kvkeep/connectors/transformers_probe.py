"""Compares the KV cache that a model of transformers computes with the stored one (docs/identity.md)."""

from __future__ import annotations

import inspect
import logging
import time
from typing import Any

import torch
from transformers import Cache, DynamicCache

import kvkeep

from .comparison import PROBE_TOKENS, Comparison, Sketch, probe_ids
from .transformers_digest import on_new_threads

log = logging.getLogger("kvkeep.transformers")

BLOCK_EVERY = 60.0
"""Seconds between two comparisons of a block."""
_RETRY_AFTER = 1.0


def sketch_of(cache: Cache, tokens: slice = slice(None), sequence: int = 0) -> Sketch:
    layers: Any = cache.layers
    return Sketch.of([states[sequence, :, tokens] for layer in layers for states in (layer.keys, layer.values)])


def compute(model: Any) -> Sketch:
    """Returns the sketch of the probe, and leaves the model and the random generator as they were."""

    def work(model: Any) -> Sketch:
        embeddings = model.get_input_embeddings().weight
        ids = probe_ids(PROBE_TOKENS, model.config.get_text_config(decoder=True).vocab_size)
        cache = DynamicCache(config=model.config)
        more = {"logits_to_keep": 1} if "logits_to_keep" in inspect.signature(model.forward).parameters else {}
        positions = [(module, module.rope_deltas) for module in model.modules() if "rope_deltas" in vars(module)]
        try:
            with torch.no_grad(), torch.random.fork_rng(devices=[]):
                tokens = torch.tensor([ids], device="cpu" if embeddings.is_meta else embeddings.device)
                model(input_ids=tokens, past_key_values=cache, use_cache=True, **more)
        finally:
            for module, deltas in positions:
                module.rope_deltas = deltas
        return sketch_of(cache)

    # A new thread also has no autocast.
    return on_new_threads(work, [model])[0]


class Probe:
    """The comparisons of one store. Its lock protects them."""

    def __init__(self, tolerance: float, deadline: float):
        self.comparison, self._deadline = Comparison(tolerance, log), deadline
        self.hooks: tuple[int, ...] | None = None
        """The hooks with which the probe ran. None: it has not run."""
        self._sketch: Sketch | None = None
        self._has_passed = False
        self._retry_at = self._block_at = 0.0

    def run(self, model: torch.nn.Module | None, hooks: tuple[int, ...]) -> None:
        """Computes the probe if that is possible."""
        sketch = None
        group = torch.distributed
        if group.is_available() and group.is_initialized() and group.get_world_size() > 1:
            # A forward pass could wait for the other processes for ever.
            log.info("kvkeep: a distributed model computes no probe, so blocks are compared instead")
        elif model is not None:
            try:
                sketch = compute(model)
            except Exception as e:  # noqa: BLE001  (the code of any model runs here)
                log.warning("kvkeep: the probe failed, so blocks are compared instead: %r", e)
        self._sketch, self._has_passed, self.hooks = sketch, False, hooks

    def allows(self, namespace: kvkeep.Namespace) -> bool:
        """Returns whether blocks may be loaded and saved. Compares the probe if that is due."""
        if self._sketch is not None and time.monotonic() >= self._retry_at:
            try:
                # A frozen server would keep the call for its whole deadline.
                if namespace.describe()["state"] == "ready":
                    self._has_passed = self.comparison.with_probe(namespace, self._sketch, self._deadline)
                    self._sketch = None
            except kvkeep.Error as e:
                self._retry_at = time.monotonic() + _RETRY_AFTER
                if not e.retryable and e.kind != "stale_weights":
                    log.warning("kvkeep: the probe cannot be compared, so blocks are compared instead: %s", e)
                    self._sketch = None
        return self._sketch is None and not self.comparison.mismatches

    def wants_block(self, is_probed_identity: bool) -> bool:
        """Returns whether to compare a block that was computed although it is stored."""
        if (is_probed_identity and self._has_passed) or time.monotonic() < self._block_at:
            return False
        self._block_at = time.monotonic() + BLOCK_EVERY
        return True
