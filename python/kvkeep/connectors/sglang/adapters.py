"""The identities of LoRA adapters.

SGLang's page hashes depend on the `lora_id` of a request. That of an adapter in `--lora-paths` stands for its name and
path, but not for its weights, so its requests get a suffix in their `extra_key`. Adapters that are loaded at run time
need none, because each load has a random id.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import threading
from collections.abc import Mapping
from typing import Any

import kvkeep

from ..binding import Binding
from ..checkpoint import Checkpoint
from ..identity import Named, Unknown, Weights, digest_of
from . import settings
from .identity import resolved, values_of

log = logging.getLogger("sglang.kvkeep")

_CLAIM_WAIT = 1.0
"""Seconds for which the first request of an adapter waits for the server."""


class Adapters:
    """The adapters in `--lora-paths`. Used by the scheduler's thread only.

    An adapter keeps the suffix of its first request, because the prefix trees of all ranks must have the same shape.
    """

    def __init__(self, named: Mapping[str, str], started_ns: int | None, secret: str):
        """`named`: the user's weights ids by name. `secret`: a text that only the ranks of this engine know."""
        self.binding: Binding | None = None
        """That of the model's pages. If it has inherited its namespace, adapters continue with their former keys."""
        self._private = f"|kvkeep-{secret}"
        self._settings = values_of(settings.OF_ADAPTERS)
        self._weights: dict[str, tuple[str, Weights]] = {}
        self._suffixes: dict[str, str] = {}
        self._has_waited = False
        self._reloads = itertools.count()
        for adapter in resolved("lora_paths") or ():
            name = adapter.lora_name
            try:
                found: Weights = Named(named[name]) if name in named else self._files(adapter, started_ns)
                self._weights[adapter.lora_id] = name, found
            except Unknown as e:
                self._suffixes[adapter.lora_id] = self._refuse(name, e)
        ahead = [found for _, found in self._weights.values()]
        threading.Thread(target=_read_ahead, args=(ahead,), name="kvkeep-adapters", daemon=True).start()

    def suffix(self, lora_id: str | None) -> str:
        """Returns what follows the `extra_key` of a request."""
        if lora_id in self._weights:
            name, found = self._weights.pop(lora_id)
            try:
                digest = digest_of([found.digest(), self._settings])
                self._suffixes[lora_id] = "" if self._inherits(lora_id, digest) else f"|kvkeep-{digest}"
            except Unknown as e:
                self._suffixes[lora_id] = self._refuse(name, e)
        return self._suffixes.get(lora_id or "", "")

    def on_loading(self, lora_id: str) -> None:
        """A program has reused the id of an adapter in `--lora-paths`, perhaps for other weights."""
        if self._weights.pop(lora_id, None) or lora_id in self._suffixes:
            self._suffixes[lora_id] = f"{self._private}-{next(self._reloads)}"

    def _inherits(self, lora_id: str, digest: str) -> bool:
        """Returns whether the keys without a suffix, which KVKeep 0.2 used, belong to these weights."""
        if self.binding is None:
            return False
        namespace = self.binding.wait(0.0 if self._has_waited else _CLAIM_WAIT)
        self._has_waited = True
        if namespace is not None and self.binding.is_inherited:
            with contextlib.suppress(kvkeep.Error):
                return bool(
                    namespace.note(f"adapter {lora_id}", digest, call=kvkeep.Call(deadline=_CLAIM_WAIT)) == digest
                )
        return False

    @staticmethod
    def _files(adapter: Any, started_ns: int | None) -> Checkpoint:
        return Checkpoint.find(adapter.lora_path, cache_dir=resolved("download_dir"), loaded_after_ns=started_ns)

    def _refuse(self, name: str, why: Unknown) -> str:
        log.warning(
            'kvkeep: the pages of adapter %r are not shared: %s. The option "adapter_weights_ids" names its weights',
            name,
            why,
        )
        return self._private


def _read_ahead(adapters: list[Weights]) -> None:
    """Lets `checkpoint` remember the digests, so that the first requests need not wait for them."""
    for adapter in adapters:
        with contextlib.suppress(Unknown):
            adapter.digest()
