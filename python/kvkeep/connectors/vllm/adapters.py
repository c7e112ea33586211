"""The identities of LoRA adapters. vLLM's keys contain the name and the path of an adapter, but not its weights, so
the keys of its requests get a suffix that depends on them."""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import kvkeep

from .. import weights
from ..binding import Binding
from ..checkpoint import Checkpoint, Watch
from ..identity import Unknown, digest_of

log = logging.getLogger("vllm.kvkeep")

_MAX_ADAPTERS = 65_536
"""Further adapters are not shared. Forgetting one would not be safe, because the workers may still have it."""
_STALE = (
    "vLLM's own cache can contain blocks of its former weights, which give wrong answers. Load it under a new name, "
    "or reset the prefix cache"
)
_CLAIM_PAUSE = 0.5


@dataclass(slots=True, eq=False)
class Adapter:
    """One load of an adapter by the workers."""

    name: str
    path: str
    files: Checkpoint | None
    """The files before the load. None: there were none."""
    suffix: bytes | None = None
    is_pending: bool = True
    """Its digest is still being computed."""
    is_valid: bool = True
    """The workers are known to compute with these files."""
    watch: Watch | None = None

    def has_its_files(self) -> bool | None:
        """None: their metadata has changed, and they are being read again."""
        if (now := _files(self.path)) is None:
            return True
        return self.watch is not None and self.watch.is_same(now)


class Adapters:
    """The adapters of an engine by their numbers. Used by the scheduler's thread only."""

    def __init__(
        self,
        binding: Binding | None,
        settings: object,
        named: Mapping[str, str],
        option: str,
        former_suffix: Callable[[str, str], bytes | None],
    ):
        """`named`: the user's weights ids by name, which `option` sets. `former_suffix`: returns the suffix that KVKeep
        0.2 used for the adapter with this name and path. It is kept in a namespace that `binding` has inherited."""
        self._binding = binding
        self._settings = settings
        self._named = named
        self._option = option
        self._former_suffix = former_suffix
        self._loaded: dict[int, Adapter] = {}
        self._first: dict[str, Checkpoint | None] = {}
        """The files of each adapter that the user has named, which the name stands for."""
        self._in_own_cache: dict[tuple[str, str], Adapter | None] = {}
        """The adapter whose blocks vLLM's own cache can contain under a name and a path. None: several."""
        self._warned: set[tuple[str, str]] = set()
        self._waiting: queue.SimpleQueue[Adapter | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def load(self, request: Any) -> Adapter:
        """Returns the adapter of a `LoRARequest` that the workers load, unless they have its number."""
        number = request.lora_int_id
        name = request.lora_name
        path = request.lora_path
        adapter = self._loaded.get(number)
        if adapter is not None:
            is_same = (adapter.name, adapter.path) == (name, path)
            if is_same and adapter.is_valid and adapter.has_its_files() is not False:
                return adapter
            if not request.load_inplace:
                why = "its files have changed" if is_same else "its number stands for two adapters"
                self._refuse(adapter, f"{why}. Unload it and load it again")
                return adapter if is_same else Adapter(name, path, None, is_pending=False, is_valid=False)
            adapter.is_valid = False
        files = _files(path)
        adapter = Adapter(name, path, files, watch=None if files is None else Watch(files))
        if adapter.files is None and name not in self._named:
            # It is not remembered, because the workers may be about to download it.
            adapter.is_pending = adapter.is_valid = False
        elif len(self._loaded) >= _MAX_ADAPTERS:
            self._refuse(adapter, f"the engine has used more than {_MAX_ADAPTERS} adapters")
        else:
            self._loaded[number] = adapter
            if name in self._named and self._first.setdefault(name, adapter.files) != adapter.files:
                self._refuse(adapter, f'its files were replaced, and the option "{self._option}" names the former ones')
            else:
                self._identify_later(adapter)
        return adapter

    def use(self, request: Any) -> Adapter:
        """As `load`, for a prompt, whose blocks enter vLLM's own cache."""
        adapter = self.load(request)
        if request.lora_int_id not in self._loaded:
            self._refuse(adapter, f'{adapter.path!r} contains no weights. The option "{self._option}" names them')
        else:
            self._enter_own_cache(adapter)
        return adapter

    def suffix(self, adapter: Adapter) -> bytes | None:
        """Returns the suffix for a load or a save that starts now. None: the adapter's blocks must not be shared."""
        # The workers can read the files again at any time.
        has_its_files = adapter.is_valid and adapter.has_its_files()
        if adapter.is_valid and has_its_files is False:
            self._refuse(adapter, "its files have changed. Unload it and load it again")
        return adapter.suffix if has_its_files and self._enter_own_cache(adapter) else None

    def is_worth_waiting(self, adapter: Adapter) -> bool:
        """Returns whether only the digest of the adapter is missing, and not the namespace."""
        return adapter.is_pending and (self._binding is None or self._binding.is_ready)

    def remove(self, number: int) -> None:
        if adapter := self._loaded.pop(number, None):
            adapter.is_valid = False

    def on_empty_cache(self, in_use: Iterable[Adapter]) -> None:
        """`in_use`: the adapters of the requests that are still to be computed."""
        self._in_own_cache = {}
        for adapter in in_use:
            self._enter_own_cache(adapter)

    def close(self) -> None:
        self._waiting.put(None)

    def _enter_own_cache(self, adapter: Adapter) -> bool:
        """Returns whether all blocks that vLLM's own cache can give to requests of this adapter are the adapter's."""
        key = (adapter.name, adapter.path)
        other = self._in_own_cache.setdefault(key, adapter)
        if other is not None and other.files != adapter.files:
            self._warn(adapter, _STALE)
        if other is None or other.files != adapter.files or not adapter.is_valid:
            self._in_own_cache[key] = None
        return self._in_own_cache[key] is not None

    def _refuse(self, adapter: Adapter, why: str) -> None:
        adapter.is_valid = adapter.is_pending = False
        self._warn(adapter, why)

    def _warn(self, adapter: Adapter, why: str) -> None:
        if (adapter.name, why) not in self._warned and len(self._warned) < _MAX_ADAPTERS:
            self._warned.add((adapter.name, why))
            log.warning("kvkeep: the blocks of adapter %r are not shared: %s", adapter.name, why)

    def _identify_later(self, adapter: Adapter) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="kvkeep-adapters", daemon=True)
            self._thread.start()
        self._waiting.put(adapter)

    def _run(self) -> None:
        while (adapter := self._waiting.get()) is not None:
            try:
                adapter.suffix = self._suffix(adapter)
            except Unknown as e:
                self._refuse(adapter, f'{e}. The option "{self._option}" names its weights')
            finally:
                adapter.is_pending = False

    def _suffix(self, adapter: Adapter) -> bytes:
        named = self._named.get(adapter.name)
        digest = digest_of([named or (adapter.files and adapter.files.digest()), self._settings])
        former = self._inherited_suffix(adapter, digest)
        return weights.short(digest) if former is None else former

    def _inherited_suffix(self, adapter: Adapter, digest: str) -> bytes | None:
        """Returns the suffix of KVKeep 0.2 if these weights are the first to claim it. Waits for the server."""
        if self._binding is None or (namespace := self._binding.wait(None)) is None or not self._binding.is_inherited:
            return None
        former = self._former_suffix(adapter.name, adapter.path)
        while former is not None:
            try:
                noted = namespace.note(f"adapter {digest_of([adapter.name, adapter.path, former])}", digest)
                return former if noted == digest else None
            except kvkeep.Error as e:
                if not e.retryable:
                    break
                time.sleep(_CLAIM_PAUSE)
        return None


def _files(path: str) -> Checkpoint | None:
    try:
        return Checkpoint.find(path)
    except Unknown:
        return None
