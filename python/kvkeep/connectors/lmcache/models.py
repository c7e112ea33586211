"""The identities of the engines that use LMCache's own connector. The adapter sees only the name of their model, so it
has to rely on its options, and on the files that they name."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass

from .. import weights
from ..checkpoint import SETTINGS, Checkpoint, Watch
from ..identity import Identity, Named, Unknown, Weights, digest_of

log = logging.getLogger("lmcache.kvkeep")

CONNECTOR = '"kv_connector": "KVKeepLMCacheConnector", "kv_connector_module_path": "kvkeep.connectors.lmcache.vllm"'
_UNSEEN = digest_of("the settings of the engine are unknown")
_CHECK_EVERY = 1.0
"""Seconds between two looks at the files of a model. No engine restarts faster."""


@dataclass
class _Model:
    weights: Weights | None
    """None: they are unknown."""
    checked: float
    watch: Watch | None = None
    is_in_doubt: bool = False


class Models:
    """Thread safe. It has an entry for each model for which the adapter has opened a namespace."""

    def __init__(self, named: Mapping[str, str], weights_id: str | None, model_path: str | None):
        self._named = named
        self._weights_id = weights_id
        self._model_path = model_path
        self._lock = threading.Lock()
        self._models: dict[str, _Model] = {}

    def identity(self, model: str) -> Identity | None:
        """None: the objects of this model must not be shared. A warning says why."""
        with self._lock:
            now = time.monotonic()
            known = self._models.get(model)
            if known is None:
                found = self._first(model)
                watch = Watch(found) if isinstance(found, Checkpoint) else None
                known = self._models[model] = _Model(found, now, watch)
            elif known.watch is not None and now - known.checked >= _CHECK_EVERY:
                known.checked = now
                self._look_again(model, known, known.watch)
            return None if known.weights is None or known.is_in_doubt else Identity(_UNSEEN, (known.weights,))

    def name_of(self, model: str) -> str | None:
        """Returns the user's name for the weights."""
        return self._named.get(model) or self._weights_id

    def former_id(self, model: str) -> str | None:
        """Returns the weights id with which KVKeep 0.2 registered this model."""
        return self.name_of(model) or weights.of_weights(self._model_path or model)

    def forget(self, model: str) -> None:
        with self._lock:
            self._models.pop(model, None)

    def _first(self, model: str) -> Weights | None:
        try:
            found: Weights = Named(name) if (name := self.name_of(model)) else self._files(model)
        except Unknown as e:
            log.warning(
                "kvkeep: objects of %s can only be found by this process, until it ends: %s. Start vLLM with %s, or name "
                'the weights in adapter_params ("weights_id" or "model_path")',
                model,
                e,
                CONNECTOR,
            )
            return None
        log.warning(
            "kvkeep: the adapter cannot see the settings of the engine of %s, so engines with other overrides, "
            "quantization or LoRA adapters would load each other's objects. Start vLLM with %s, or give each "
            'configuration its own "namespace"',
            model,
            CONNECTOR,
        )
        return found

    def _look_again(self, model: str, known: _Model, watch: Watch) -> None:
        try:
            is_same = watch.is_same(self._files(model))
        except Unknown:
            # An engine does not need its files after its start, and none can start without them.
            return
        known.is_in_doubt = is_same is None
        if is_same is not False:
            return
        known.weights = known.watch = None
        log.warning(
            "kvkeep: the files of %s have changed, and the adapter cannot tell which engines use the new ones. Its "
            "objects are not shared until LMCache's server is restarted. This is not needed if vLLM runs with %s",
            model,
            CONNECTOR,
        )

    def _files(self, model: str) -> Checkpoint:
        return Checkpoint.find(self._model_path or model, settings=("config.json", *SETTINGS))
