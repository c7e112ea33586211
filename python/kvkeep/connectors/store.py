"""What the connectors for SGLang and LMCache have in common: a namespace with leases, and calls that never fail."""

from __future__ import annotations

import itertools
import logging
import os
import time
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

import kvkeep

from .binding import Binding
from .finite import NotFiniteWarning
from .identity import Identity
from .leases import Leases
from .option_values import time_limit
from .options import StoreOptions
from .speed import Speed
from .spot_checks import SpotChecks, Values

_QUIET_SECONDS = 30.0
"""Seconds between two log lines about the same failure."""
_SETTLE_WAIT = 1.0
_START_POLL = 0.005


class Store:
    """The namespace of an identity, its spot checks, and the leases on blocks that the engine found and has not read yet."""

    def __init__(
        self,
        client: kvkeep.Client,
        name: str,
        layout: kvkeep.KvLayout,
        identity: Identity,
        options: StoreOptions,
        regions: Iterable[kvkeep.Region],
        log: logging.Logger,
        *,
        former_id: Callable[[], str | None],
        is_named: bool,
        values: Values | None,
    ):
        """`former_id`, `is_named`: see `Binding`. `values`: None if blocks cannot be compared."""
        self.leases, self._log = Leases(), log
        self.not_finite = NotFiniteWarning(log)
        if values is not None and options.tolerance is not None:
            values = values._replace(tolerance=options.tolerance)
        self.checks = values and SpotChecks(values, log)
        self._created, self._starts_server = time.monotonic(), client.endpoint.startswith("local:")
        self.binding = Binding(
            client,
            name,
            layout,
            identity,
            log,
            former_id=former_id,
            is_named=is_named,
            update_weights=options.update_weights,
            regions=list(regions),
        )

    @property
    def namespace(self) -> kvkeep.Namespace | None:
        """None until it is chosen."""
        return self.binding.namespace

    @property
    def has_mismatch(self) -> bool:
        return self.checks is not None and self.checks.mismatches > 0

    @property
    def has_ended(self) -> bool:
        """It will never save anything again."""
        return self.has_mismatch or self.binding.has_ended

    def usable(self, max_start_seconds: float = 0.0) -> kvkeep.Namespace | None:
        """Returns the namespace for a new lookup, load or save. None: it is a miss. Until `max_start_seconds` after the creation of this
        object, it waits for a namespace that is about to be chosen, and for a private server that is starting."""
        while self.namespace is None and (self.binding.is_starting or self._starts_server):
            if time.monotonic() - self._created >= max_start_seconds:
                break
            time.sleep(_START_POLL)
        return None if self.has_mismatch else self.binding.usable

    def describe(self) -> dict[str, Any]:
        """Returns the state of the namespace, the reason if it cannot be used, and the counters of the spot checks."""
        namespace, checks = self.namespace, self.checks
        return (dict(namespace.describe()) if namespace else {}) | {
            "problem": "the engine computes other blocks than the stored ones"
            if self.has_mismatch
            else self.binding.problem,
            "comparisons": checks.comparisons if checks else 0,
            "mismatches": checks.mismatches if checks else 0,
        }

    def hold(self, lease: kvkeep.Lease | None, keys: Sequence[Hashable]) -> None:
        """Keeps a lease until each of these keys was given back."""
        if lease is not None:
            self._release(self.leases.hold(lease.id, lease.ttl, keys))

    def give_back(self, keys: Sequence[Hashable]) -> None:
        self._release(self.leases.give_back(keys))

    def give_up(self) -> None:
        self._release(self.leases.give_up())

    def _release(self, leases: list[int]) -> None:
        if leases:
            self.namespace.release(leases)

    def settle(self, got: kvkeep.GetResult) -> None:
        """Waits until the server cannot write to memory of this load any more. The engine reuses memory that was not loaded at once, and a server
        that is stopped during a copy can continue it at any time. So this returns when the server has continued or has died."""
        started = time.monotonic()
        while got.in_doubt and not self.namespace.settle(_SETTLE_WAIT):
            seconds = time.monotonic() - started
            self._log.warning("kvkeep: the server can still write to memory of a load that failed %.0f s ago", seconds)

    def close(self) -> None:
        self.give_up()
        self.binding.close()


class Calls:
    """Creates calls with unique request ids, because the engines pass none, and logs failures, which the engines see as misses."""

    def __init__(self, log: logging.Logger, prefill_us_per_token: int = 0, speed: Speed | None = None):
        """`speed`: None if the engine cannot be timed in this process."""
        self._log, self._random, self._numbers = log, os.urandom(8), itertools.count()
        self._prefill_us_per_token, self._speed = prefill_us_per_token, speed or Speed()
        self._logged: dict[str, float] = {}

    def new(self, deadline: float, us_per_token: int = 0, **more) -> kvkeep.Call:
        """`us_per_token`: what an engine in another process has measured."""
        # A forked child continues with the same random bytes and the same numbers.
        process = int.from_bytes(self._random, "little") ^ os.getpid()
        return kvkeep.Call(
            process.to_bytes(8, "little") + next(self._numbers).to_bytes(8, "little"),
            **time_limit(deadline),
            compute_us_per_token=us_per_token or self._speed.for_call(self._prefill_us_per_token),
            **more,
        )

    def failed(self, what: str, e: Exception) -> None:
        now = time.monotonic()
        if now - self._logged.get(what, -_QUIET_SECONDS) >= _QUIET_SECONDS:
            self._logged[what] = now
            self._log.warning("kvkeep: %s: %s (counts as a miss)", what, e, exc_info=not isinstance(e, kvkeep.Error))
