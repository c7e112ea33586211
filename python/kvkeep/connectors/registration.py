"""Registers a namespace in the background, as soon as the server is reachable. The engine does not wait: until then, lookups miss.

This is for programs that name their namespace and their weights themselves. The connectors use `binding`, which derives both from an identity.
"""

from __future__ import annotations

import logging
import shlex
import threading
import time

import kvkeep

from .. import _deprecated

_READY_WAIT = 2.0
"""Seconds that each attempt waits for the server."""
_REFUSED_PAUSE = 1.0
_LOST_PAUSE = 0.05
_WARN_EVERY = 60.0
"""Seconds between two warnings about an unreachable server."""


class Registration(threading.Thread):
    """Registers a namespace and a region, and updates the weights if this is requested. The thread ends when all of this is done.

    Each process of an engine has one, so that its first call does not have to register anything. Only one process updates the weights, and
    only one writes the log (`speaks`). `again`: the server was reachable before, so its return is logged only after a warning.
    """

    @_deprecated.accepts_options
    def __init__(
        self,
        namespace: kvkeep.Namespace,
        weights_id: str,
        *,
        update_weights: bool,
        log: logging.Logger,
        region: kvkeep.Region | None = None,
        speaks: bool = True,
        again: bool = False,
    ):
        super().__init__(name="kvkeep-registration", daemon=True)
        self._namespace, self._weights_id, self._update_weights, self._log = namespace, weights_id, update_weights, log
        self._region, self._speaks, self._again = region, speaks, again
        # Not `_stop`, because `threading.Thread` has a method of this name.
        self._ended = threading.Event()

    def run(self) -> None:
        refused, warned_at = None, None
        while not self._ended.is_set():
            try:
                if self._namespace.ready(_READY_WAIT):
                    if self._region is not None:
                        self._namespace.register_region(self._region)
                    if warned_at is not None or not self._again:
                        self._log_ready()
                    return
                if not self._ended.is_set() and (warned_at is None or time.monotonic() - warned_at > _WARN_EVERY):
                    warned_at = time.monotonic()
                    self._log_lost()
                self._ended.wait(_LOST_PAUSE)
            except kvkeep.Error as e:
                if self._ended.is_set() or (
                    e.kind == "stale_weights" and self._update_weights and self._make_current()
                ):
                    return
                if refused != str(e):
                    refused = str(e)
                    self._log_refused(e)
                self._ended.wait(_REFUSED_PAUSE)

    def _make_current(self) -> bool:
        name = self._namespace.name
        try:
            if self._namespace.update_weights(self._weights_id):
                self._log.warning(
                    "kvkeep: the weights of this engine are now the current ones of %s: blocks of other weights are not used any more",
                    name,
                )
                return True
        except kvkeep.Error as e:
            self._log.warning("kvkeep: the weights of namespace %s were not updated: %s", name, e)
        return False

    def _log_ready(self) -> None:
        if self._speaks:
            about = self._namespace.describe()
            endpoint, route = about["endpoint"], about["route"]
            if route is not None and route["transport"] == "socket":
                endpoint = f"unix:{route['to']}"
            self._log.info(
                "kvkeep: connected to the KVKeep server, namespace %s. To see how much it helps: kvkeep --endpoint %s status",
                self._namespace.name,
                shlex.quote(endpoint),
            )

    def _log_lost(self) -> None:
        if self._speaks:
            about = self._namespace.describe()
            self._log.warning(
                "kvkeep: no KVKeep server at %s: prompts are computed without external cache; retrying (%s)",
                about["endpoint"],
                about["why"] or "no answer",
            )

    def _log_refused(self, error: kvkeep.Error) -> None:
        if not self._speaks:
            return
        if error.kind == "stale_weights":
            self._log.warning(
                "kvkeep: namespace %s has blocks of other weights: this engine runs without external cache. If its weights are the "
                'current ones, set the option "update_weights" to true (engines with the other weights then run without); to cache '
                'both, set another "namespace" (%s)',
                self._namespace.name,
                error,
            )
        else:
            self._log.warning("kvkeep: KVKeep rejected this engine, which runs without external cache: %s", error)

    def stop(self) -> None:
        """Ends the thread soon. Does not wait."""
        self._ended.set()


class Reconnection:
    """Runs a registration at the start of an engine, and again after the server was unreachable. `arguments`: those of Registration."""

    def __init__(self, *arguments, **more):
        self._arguments, self._more = arguments, more
        self._latest: Registration | None = None

    def start(self, **more) -> None:
        """Does nothing if a registration is running. `more`: further arguments for this and all later registrations."""
        self._more |= more
        if self._latest is None or not self._latest.is_alive():
            self._latest = Registration(*self._arguments, **self._more, again=self._latest is not None)
            self._latest.start()

    def is_done(self) -> bool:
        return self._latest is not None and not self._latest.is_alive()

    def stop(self) -> None:
        if self._latest is not None:
            self._latest.stop()
