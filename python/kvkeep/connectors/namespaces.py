"""Chooses the namespace of an identity, so that engines with different identities each have a cache of their own.

The first engine gets the plain name. Others get `NAME@CONFIGURATION`, or `NAME@CONFIGURATION-WEIGHTS` if that is taken.
The weights id of a namespace says to whom it belongs:

| weights id | owner |
|---|---|
| `CONFIGURATION:WEIGHTS`, with `+VERSION` if it was retired before | the identity with these digests |
| `retired` | nobody: its blocks were dropped, and the next engine takes it over with its sessions |
| any other: named by the user, or computed from samples by KVKeep 0.2 | the first identity that writes the note `owner` |
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import kvkeep

from .identity import digest_of

RETIRED = "retired"
"""The weights id that `kvkeepctl namespace drop-blocks` and the option `update_weights` leave behind."""
_OWNER = re.compile(r"([0-9a-f]{32}:[0-9a-f]{32})(\+\d+)?")
_MAX_NAME_BYTES = 256
_WAIT = 2.0
"""Seconds that each call waits for the server."""
_MAX_ROUNDS = 8
"""A choice needs two rounds, and one more for each engine that takes the same name a moment earlier."""


class Choice(NamedTuple):
    """A namespace, and what happened while it was chosen."""

    name: str
    weights_id: str
    is_inherited: bool
    """Its weights id does not describe the identity, so it can contain blocks with the keys of KVKeep 0.2."""
    retired: list[str]
    """The namespaces whose blocks were dropped for `update_weights`."""
    rivals: list[str]
    """The namespaces that keep blocks of other weights of the same configuration."""


@dataclass
class Chooser:
    """Makes the choice for one process. All processes of an engine arrive at the same one, in any order."""

    client: kvkeep.Client
    name: str
    layout: kvkeep.KvLayout
    configuration: str
    weights: str
    former_id: Callable[[], str | None]
    """Returns the weights id with which KVKeep 0.2 registered this engine."""
    is_named: bool
    """The user has set the weights id. The plain namespace then carries it, because other programs open it that way."""
    update_weights: bool

    @property
    def owner(self) -> str:
        return f"{self.configuration}:{self.weights}"

    def choose(self) -> Choice:
        """Raises kvkeep.Error if the server is unreachable or refuses."""
        own = digest_of([self.configuration, self.layout.fingerprint])[:12]
        stem = self.name.encode()[: _MAX_NAME_BYTES - 26].decode(errors="ignore") + f"@{own}"
        names = [self.name, stem, f"{stem}-{self.weights[:12]}"]
        retired: list[str] = []
        for _ in range(_MAX_ROUNDS):
            existing = {each["name"]: each for each in self.client.namespaces(timeout=_WAIT)}
            related = [*names, *sorted(name for name in existing if name.startswith(stem) and name not in names)]
            usable = [name for name in related if existing.get(name, {}).get("fingerprint") == self.layout.fingerprint]
            try:
                owners = {name: self._owner_of(existing[name]) for name in usable}
                mine = [name for name in usable if owners[name] == self.owner]
                rivals = [name for name in usable if name not in mine and self._is_rival(owners[name])]
                if self.update_weights and rivals:
                    # The sessions are in the first namespace, so the new weights continue there.
                    first = next(name for name in usable if name in mine or name in rivals)
                    for name in rivals:
                        self._set_weights(name, self._new_id(name) if name == first else RETIRED)
                        retired.append(name)
                elif mine:
                    weights_id = existing[mine[0]]["weights_id"]
                    return Choice(mine[0], weights_id, not _OWNER.fullmatch(weights_id), retired, rivals)
                elif free := next((n for n in reversed(names) if owners.get(n) == RETIRED and self._reserve(n)), None):
                    # The version keeps an archive from returning the dropped blocks of the same identity.
                    self._set_weights(free, f"{self.owner}+{existing[free]['weights_version']}")
                elif new := [name for name in names if name not in existing]:
                    with self.client.namespace(new[0], self.layout, self._new_id(new[0])) as namespace:
                        namespace.ready(_WAIT)
            except kvkeep.Error as e:
                if e.kind not in ("stale_weights", "layout_mismatch", "conflict"):
                    raise
        raise NoNamespace(f'the namespaces {", ".join(names)} belong to other engines: set the option "namespace"')

    def _owner_of(self, listed: dict[str, Any]) -> str | None:
        """Returns the owner of a namespace or RETIRED, and claims it if this engine filled it. None: it is unknown."""
        weights_id = listed["weights_id"]
        if weights_id == RETIRED:
            return RETIRED
        if described := _OWNER.fullmatch(weights_id):
            return described[1]
        claim = self.owner if weights_id == self.former_id() else None
        return self._claim(listed["name"], weights_id, claim)

    def _reserve(self, name: str) -> bool:
        """Returns whether this identity is the first one that wants a retired namespace."""
        return self._claim(name, RETIRED, self.owner) == self.owner

    def _claim(self, name: str, weights_id: str, claim: str | None) -> str | None:
        """Returns the first claim on a namespace."""
        with self.client.namespace(name, self.layout, weights_id) as namespace:
            try:
                # A token that may only read stores no claim. Its engine cannot spoil the namespace either.
                return namespace.note("owner", claim, call=kvkeep.Call(deadline=_WAIT)) or claim
            except kvkeep.Error as e:
                if e.kind != "version":
                    raise
                # A server without notes cannot keep two configurations apart in such a namespace.
                return "another engine"

    def _is_rival(self, owner: str | None) -> bool:
        return owner is None or owner.startswith(f"{self.configuration}:")

    def _new_id(self, name: str) -> str:
        return (self.former_id() if self.is_named and name == self.name else None) or self.owner

    def _set_weights(self, name: str, weights_id: str) -> None:
        with self.client.namespace(name, self.layout, weights_id) as namespace:
            namespace.update_weights(weights_id, call=kvkeep.Call(deadline=_WAIT))


class NoNamespace(Exception):
    """Every name that an identity can get is taken."""
