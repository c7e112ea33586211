"""Decides under which namespace and keys a `PrefixStore` shares blocks.

A script can change its model at any time, and must not get the former model's blocks afterwards. The model's first
identity selects the namespace, and each later one gets keys of its own within it.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from transformers import Cache

import kvkeep

from ..binding import Binding, unknown_weights
from ..comparison import sample_of
from ..identity import Identity, Named, Unknown, digest_of
from .digest import digests_of
from .probe import Probe
from .state import Stamp, State
from .watcher import CHANGED, Origin, Watcher

log = logging.getLogger("kvkeep.transformers")

_MAX_MESSAGES = 64
_PLAIN_TENSORS = (torch.Tensor, torch.nn.Parameter)
_POLL = 0.005
_ASK_EVERY = 0.2


class Target(NamedTuple):
    """The arguments that choose the namespace."""

    client: kvkeep.Client
    name: str
    layout: kvkeep.KvLayout
    dtype: torch.dtype
    weights_id: str | None
    update_weights: bool
    deadline: float
    liveness_timeout: float


class Admission(NamedTuple):
    """The permission for one call to load or save."""

    namespace: kvkeep.Namespace
    state: State
    suffix: bytes
    """Separates the keys of a changed model. It is empty for the identity of the namespace."""


class _Bound(NamedTuple):
    binding: Binding
    identity: Identity
    former_id: str | None
    hooks: tuple[int, ...]
    structure: str

    def describes(self, identity: Identity, state: State) -> bool:
        # The identity of named weights does not contain the structure.
        return (identity, state.structure) == (self.identity, self.structure)


class _Digests:
    """Remembers the digest of each tensor as long as it exists, also while its adapter is not in use."""

    def __init__(self) -> None:
        self._known: dict[tuple[Any, ...], tuple[object, str]] = {}

    def of(self, values: dict[str, object], state: State) -> dict[str, str]:
        """Returns the digests by name, and reads only new and changed tensors. Raises Unknown."""
        known = {place: entry for place, entry in self._known.items() if place[0] and place[0]() is not None}
        places = {}
        unread = {}
        for name, value in values.items():
            place: tuple[Any, ...] = (None, name)
            proof = None
            if isinstance(value, torch.Tensor) and type(value) in _PLAIN_TENSORS and not value.is_quantized:
                stamp = Stamp.of(value)
                place = stamp.storage, stamp.mark[0], value.shape, value.stride(), value.dtype
                proof = stamp.mark, sample_of([value]), state.tensors.unseen_writes
            places[name] = place
            if place not in known or known[place][0] != proof:
                unread[place] = proof, value
        for place, digest in zip(unread, digests_of([value for _, value in unread.values()]), strict=True):
            known[place] = unread[place][0], digest
        self._known = known
        return {name: known[place][1] for name, place in places.items()}


class Sharing:
    """The store's lock protects it. Each step leaves it usable, because a fork can come at any moment."""

    def __init__(self, watcher: Watcher, target: Target, probe: Probe, former_id: Callable[[], str]):
        self.watcher = watcher
        self._target = target
        self._probe = probe
        self._former_id = former_id
        first = watcher.look()
        self._first_number = first.number
        self._first_tensors = first.tensors
        self._bound: _Bound | None = None
        self._latest: tuple[object, Identity | None] = (None, None)
        self._digests = _Digests()
        self._said: set[str] = set()
        self._pending: Pending | None = None
        self.has_waited = False

    def namespace(self) -> kvkeep.Namespace | Pending:
        if self._bound is None:
            self._identify(self.watcher.look())
        if self._bound is not None and (namespace := self._bound.binding.namespace) is not None:
            return namespace
        if self._pending is None or self._pending.bound is not self._bound:
            self._pending = Pending(self._bound, self._target)
        return self._pending

    def admit(self) -> Admission | None:
        """Checks the model. None: nothing may be loaded or saved at the moment."""
        if self._probe.comparison.mismatches:
            return None
        state = self.watcher.look()
        if why := state.obstacle():
            self.say_once(f"nothing is loaded or saved, because {why}")
            return None
        identity = self._identify(state)
        bound = self._bound
        if identity is None or bound is None:
            return None
        if state.hooks != (bound.hooks if self._probe.hooks is None else self._probe.hooks):
            self.say_once("nothing is loaded or saved while a changed model has new hooks: create a new PrefixStore")
            return None
        if (namespace := self._usable(bound.binding)) is None:
            return None
        autocast = self.watcher.autocast(state)
        if bound.describes(identity, state) and not autocast:
            return Admission(namespace, state, b"")
        self.say_once(
            "the model has changed or runs with autocast, so it continues with blocks of its own", logging.INFO
        )
        return Admission(namespace, state, digest_of([identity, state.structure, autocast]).encode())

    def usable(self) -> kvkeep.Namespace | None:
        """Returns the namespace for token ids, which need no admission. None: there is none at the moment."""
        if self._bound is None:
            self._identify(self.watcher.look())
        return None if self._bound is None else self._usable(self._bound.binding)

    def origin_of(self, cache: Cache, state: State) -> Origin:
        """Returns the origin of a cache. Its regular tokens are what the model computes in this state."""
        origin = self.watcher.origin_of(cache, state)
        is_current = origin.state == self.watcher.origin_now(state).state
        if is_current and (origin.is_seen or state.number == self._first_number):
            return origin
        return origin._replace(regular=0, why=CHANGED)

    def say_once(self, message: str, level: int = logging.WARNING) -> None:
        if message not in self._said and len(self._said) < _MAX_MESSAGES:
            self._said.add(message)
            log.log(level, "kvkeep: %s", message.removeprefix("kvkeep: "))

    def close(self) -> None:
        if self._bound is not None:
            self._bound.binding.close()
        if self._pending is not None:
            self._pending.close()

    def _identify(self, state: State) -> Identity | None:
        """Returns the identity of a state, and does what is due with it: binding the first one, and its probe."""
        key = (state.tensors.number, state.configuration, self._precision(), state.structure)
        if self._latest[0] != key:
            try:
                dtype = self._target.dtype
                computed = getattr(self.watcher.model, "dtype", dtype)
                configuration = digest_of([state.configuration, dtype, computed, key[2]])
                self._latest = key, Identity(configuration, (Named(self._weights(state)),))
            except Unknown as e:
                self._latest = key, None
                is_named = self._target.weights_id is not None
                self.say_once(f"nothing is loaded or saved: {e}" if is_named else unknown_weights(e))
        if (identity := self._latest[1]) is None:
            return None
        if self._bound is None:
            self._bound = self._bind(identity, state)
        if self._bound.describes(identity, state) and state.hooks != self._probe.hooks and not state.obstacle():
            self._probe.run(self.watcher.model, state.hooks)
        return identity

    def _precision(self) -> str:
        """With TF32, products of float32 differ by more than the tolerance of this type."""
        if self.watcher.model is None or self._target.dtype != torch.float32:
            return "highest"
        try:
            return str(torch.get_float32_matmul_precision())
        except RuntimeError:
            return "set for each backend"

    def _weights(self, state: State) -> str:
        """Returns the digest of the weights. Reads only the tensors that it does not know. Raises Unknown."""
        if self._target.weights_id is not None:
            if not state.tensors.are_still(self._first_tensors):
                raise Unknown("the weights are no longer those that weights_id names. Create a new PrefixStore")
            return self._target.weights_id
        found = self._digests.of({name: value for part in state.parts for name, value in part.values()}, state)
        if self.watcher.look().tensors.number != state.tensors.number:
            self._digests = _Digests()
            raise Unknown("they changed while they were read")
        return digest_of([found, state.structure])

    def _bind(self, identity: Identity, state: State) -> _Bound:
        target = self._target
        former_id = target.weights_id
        if former_id is None:
            # It fails for weights that KVKeep 0.2 could not read, which therefore have no blocks.
            with contextlib.suppress(RuntimeError, TypeError, ValueError):
                former_id = self._former_id()
        binding = Binding(
            target.client,
            target.name,
            target.layout,
            identity,
            log,
            former_id=lambda: former_id,
            is_named=target.weights_id is not None,
            update_weights=target.update_weights,
        )
        return _Bound(binding, identity, former_id, state.hooks, state.structure)

    def _usable(self, binding: Binding) -> kvkeep.Namespace | None:
        """Only the first call waits for the binding, and only if the server shows a sign of life."""
        if binding.namespace is None and binding.is_starting and not self.has_waited:
            self.has_waited = True
            until = time.monotonic() + self._target.deadline
            with contextlib.suppress(kvkeep.Error):
                self._target.client.namespaces(timeout=self._target.liveness_timeout)
                while binding.is_starting and time.monotonic() < until:
                    binding.wait(_POLL)
        return binding.usable


class Pending:
    """Stands for the namespace until the server has answered, and passes everything on to it from then on."""

    def __init__(self, bound: _Bound | None, target: Target):
        """`bound` None: the weights are unknown, so it never becomes ready."""
        self.bound = bound
        self._target = target
        weights_id = (bound.former_id if bound is not None else None) or "unknown"
        # It does not connect before its first call, and lets calls fail or miss as those of any namespace do.
        self._plain = target.client.namespace(target.name, target.layout, weights_id)

    def ready(self, timeout: float = 10.0) -> bool:
        if self.bound is None:
            return False
        until = time.monotonic() + timeout
        while (namespace := self.bound.binding.wait(min(_ASK_EVERY, max(0.0, until - time.monotonic())))) is None:
            if self._plain.closed:
                return self._plain.ready(0)
            if (left := until - time.monotonic()) <= 0:
                return False
            try:
                # For the error, if the server rejects this client.
                self._target.client.namespaces(timeout=min(left, _ASK_EVERY))
            except kvkeep.Error as e:
                if not e.retryable:
                    raise
            time.sleep(_POLL)
        return namespace.ready(max(self._target.liveness_timeout, until - time.monotonic()))

    def close(self) -> None:
        self._plain.close()
        if self.bound is not None:
            self.bound.binding.close()

    def __getattr__(self, name: str) -> Any:
        namespace = None
        if self.bound is not None:
            namespace = self.bound.binding.wait(self._target.liveness_timeout if self.bound.binding.is_starting else 0)
        return getattr(self._plain if namespace is None else namespace, name)
