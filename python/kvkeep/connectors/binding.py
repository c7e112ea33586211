"""Connects a process of an engine to the namespace that holds the KV cache of its model and settings.

Identifying the weights and reaching the server can be slow, so both happen in the background. The engine does not
wait: until they are done, there is no namespace, and everything is a miss.
"""

from __future__ import annotations

import functools
import logging
import os
import shlex
import threading
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import kvkeep
from kvkeep import _native

from .identity import Identity, Unknown, digest_of

_WAIT = 2.0
"""Seconds that each attempt waits for the server."""
_LOST = ("unreachable", "late", "restart")
_LOST_PAUSE = 0.1
_MAX_START_PAUSE = 5.0
"""Each attempt to reach a private server starts a program, so the pause doubles up to this number of seconds."""
_REFUSED_PAUSE = 1.0
_CHECK_EVERY = 5.0
"""Seconds between two checks that the namespace still belongs to this engine."""
_WARN_EVERY = 60.0
"""Seconds between two warnings about an unreachable server."""
_SLOW_DIGEST = 2.0
_MAX_READ_PAUSE = 300.0
"""The pause between two attempts to read the weights doubles up to this number of seconds."""


class Choice(NamedTuple):
    """A namespace, and what happened while it was chosen: `ClaimedNamespace` of the Rust SDK."""

    name: str
    weights_id: str
    owner: str
    is_inherited: bool
    retired: list[str]
    rivals: list[str]


class NoNamespace(Exception):
    """The namespace belongs to another identity."""


class Binding:
    """The namespace of one identity, and the thread that chooses and watches it. Thread safe, also across a fork."""

    def __init__(
        self,
        client: kvkeep.Client,
        name: str,
        layout: kvkeep.KvLayout,
        identity: Identity,
        log: logging.Logger,
        *,
        former_id: Callable[[], str | None],
        is_named: bool = False,
        update_weights: bool = False,
        regions: Sequence[kvkeep.Region] = (),
        speaks: bool = True,
        queues: int = 1,
        max_in_flight: int = 64,
    ):
        """`former_id`, `is_named`: see `Claim` in the Rust SDK. `regions`: registered before the namespace is used.
        `speaks`: this is the one process of the engine that writes the log. `queues`, `max_in_flight`: see
        `Client.namespace`."""
        self.name = name
        """The plain name. That of the namespace can have a suffix."""
        self.layout = layout
        self.client = client
        self._identity = identity
        self._regions = list(regions)
        self._former_id = functools.cache(former_id)
        self._is_named = is_named
        self._update_weights = update_weights
        self._owner = ""
        self._open = functools.partial(client.namespace, queues=queues, max_in_flight=max_in_flight)
        self._log = log
        self._speaks = speaks
        self._namespace: kvkeep.Namespace | None = None
        self.is_inherited = False
        """The namespace can contain blocks with the keys of KVKeep 0.2."""
        self.is_starting = True
        """The first attempt is still running, so the namespace may be there in a moment."""
        self.is_hashing = True
        """The digest of the weights is not known yet."""
        self.is_ready = False
        """The server has the namespace and the regions, as far as is known."""
        self.problem: str | None = None
        """Why it is not ready."""
        self.has_given_up = False
        """It will never be ready."""
        self._is_stopped = False
        self._is_refused = False
        self._warned_at = 0.0
        self._lost_pause = _LOST_PAUSE
        self._start()

    @property
    def namespace(self) -> kvkeep.Namespace | None:
        """None until it is chosen. From then on it is always the same object."""
        if self._process != os.getpid() and not self._is_stopped:
            self._start()
        return self._namespace

    @property
    def usable(self) -> kvkeep.Namespace | None:
        """The namespace for a new lookup, load or save. None: there is none yet, or it is not this engine's any more."""
        namespace = self.namespace
        return None if self._is_refused else namespace

    @property
    def is_refused(self) -> bool:
        return self._is_refused

    @property
    def has_ended(self) -> bool:
        """It was stopped, or there will never be a namespace."""
        return self._is_stopped or self.has_given_up

    def wait(self, seconds: float | None) -> kvkeep.Namespace | None:
        """Returns the namespace as soon as it is chosen, or None after this time or if the weights are unknown."""
        if self.namespace is None:
            self._decided.wait(seconds)
        return self._namespace

    def check_again(self) -> None:
        """For a call that did not reach the server: logs that, and registers the regions when it is back."""
        self.is_ready = False
        self._woken.set()

    def stop(self) -> None:
        """Ends the thread soon, and lets running calls finish. Does not wait."""
        self._is_stopped = True
        self._woken.set()
        # The engine can free its memory next, and other memory can get the same addresses.
        self._regions = []

    def close(self) -> None:
        """As `stop`, and closes the namespace. Idempotent."""
        self.stop()
        if self._namespace is not None:
            self._namespace.close()

    def _start(self) -> None:
        self._process = os.getpid()
        self._woken = threading.Event()
        self._decided = threading.Event()
        threading.Thread(target=self._run, name="kvkeep-binding", daemon=True).start()

    def _run(self) -> None:
        try:
            weights = self._digest_patiently()
            self.is_hashing = False
            while not self._is_stopped:
                self._woken.clear()
                pause = self._attempt(weights)
                self.is_starting = False
                # A call that fails in the meantime must not shorten the pause after a failure.
                self._woken.wait(pause) if self.is_ready else time.sleep(pause)
        except Unknown as e:
            self._complain(unknown_weights(e))
            self.has_given_up = True
        except Exception as e:  # noqa: BLE001 (the engine continues, and must learn why it has no cache)
            self._log.exception("kvkeep: this engine runs without external cache")
            self.problem = repr(e)
            self.has_given_up = True
        finally:
            self.is_starting = False
            self._decided.set()

    def _digest_patiently(self) -> str:
        """An error of the disk or of a network file system can pass."""
        pause = _REFUSED_PAUSE
        while True:
            try:
                return self._digest()
            except Unknown as e:
                if self._is_stopped or not isinstance(e.__cause__, OSError):
                    raise
                self._complain(f"kvkeep: the weights cannot be read, so nothing is loaded or saved; retrying ({e})")
            self.is_starting = False
            self._decided.set()
            time.sleep(pause)
            pause = min(2 * pause, _MAX_READ_PAUSE)

    def _digest(self) -> str:
        message = "kvkeep: reading the weights to identify them. Until that is done, nothing is loaded or saved"
        notice = threading.Timer(_SLOW_DIGEST, self._say, (logging.INFO, message))
        notice.daemon = True
        notice.start()
        try:
            return self._identity.weights_digest()
        finally:
            notice.cancel()

    def _choose(self, weights: str) -> Choice:
        configuration = self._identity.configuration
        digests = configuration, weights, digest_of([configuration, self.layout.fingerprint])
        options = self._former_id, self._is_named, self._update_weights
        return Choice(**_native._choose_namespace(self.client, self.name, self.layout, *digests, *options, _WAIT))

    def _attempt(self, weights: str) -> float:
        """Chooses or checks the namespace. Returns the seconds until the next attempt."""
        try:
            namespace = self._namespace
            if namespace is None:
                choice = self._choose(weights)
                namespace = self._open(choice.name, self.layout, choice.weights_id)
                self.is_inherited = choice.is_inherited
                self._owner = choice.owner
                self._log_choice(choice)
            if not namespace.ready(_WAIT):
                return self._lost(namespace.describe()["why"] or "no answer")
            if not self.is_ready:
                for region in self._regions:
                    namespace.register_region(region)
            if self._namespace is not None:
                self._check_owner(namespace, self._owner)
        except NoNamespace as e:
            return self._refused(str(e))
        except kvkeep.Error as e:
            if e.kind in _LOST:
                return self._lost(e.message)
            if e.kind == "stale_weights":
                return self._refused('its blocks were dropped, or replaced with "update_weights". Restart the engine')
            return self._refused(str(e))
        if self._is_stopped:
            return 0.0
        if self._namespace is None or self.problem is not None:
            self._log_ready(namespace)
        self._namespace = namespace
        self.is_ready = True
        self.problem = None
        self._warned_at = 0.0
        self._lost_pause = _LOST_PAUSE
        self._is_refused = False
        self._decided.set()
        return _CHECK_EVERY

    def _check_owner(self, namespace: kvkeep.Namespace, owner: str) -> None:
        """Raises an error if the blocks were retired. Renews the claim on a server that has lost its data."""
        try:
            noted = namespace.note("owner", owner if self.is_inherited else None, call=kvkeep.Call(deadline=_WAIT))
        except kvkeep.Error as e:
            if e.kind == "stale_weights":
                raise
            # Blocks can still be read and written, for example in a cluster without a majority.
            return
        if noted not in (None, owner):
            raise NoNamespace(f"another configuration has taken namespace {namespace.name}. Restart the engine")

    def _lost(self, why: str) -> float:
        self.is_ready = False
        self.problem = why
        if not self._warned_at or time.monotonic() - self._warned_at > _WARN_EVERY:
            self._warned_at = time.monotonic()
            self._say(
                logging.WARNING,
                f"kvkeep: no KVKeep server at {self.client.public_endpoint}: prompts are computed without external cache; "
                f"retrying ({why})",
            )
        pause = self._lost_pause
        if self.client.endpoint.startswith("local:"):
            self._lost_pause = min(2 * pause, _MAX_START_PAUSE)
        return pause

    def _refused(self, why: str) -> float:
        self._is_refused = True
        # Closing the namespace fails an attempt that is under way.
        if not self._is_stopped:
            self._complain(f"kvkeep: KVKeep rejected this engine, which runs without external cache: {why}")
        return _REFUSED_PAUSE

    def _complain(self, message: str) -> None:
        if message != self.problem:
            self._say(logging.WARNING, message)
        self.is_ready = False
        self.problem = message

    def _log_choice(self, choice: Choice) -> None:
        if choice.retired:
            # Whichever process comes first retires them, so each one logs it.
            self._log.warning(
                "kvkeep: the weights of this engine are the current ones: the blocks of other weights in %s are dropped",
                ", ".join(choice.retired),
            )
        elif choice.rivals:
            self._say(
                logging.WARNING,
                f"kvkeep: namespace {choice.rivals[0]} contains blocks of other weights, so this engine uses "
                f'{choice.name}. Both keep their cache; the option "update_weights" drops that of the other weights',
            )
        elif choice.name != self.name:
            self._say(
                logging.INFO,
                f"kvkeep: namespace {self.name} belongs to another configuration, so this engine uses {choice.name}. "
                "To find the setting that differs, compare both with `kvkeep namespace show`",
            )

    def _log_ready(self, namespace: kvkeep.Namespace) -> None:
        self._say(
            logging.INFO,
            f"kvkeep: connected to the KVKeep server, namespace {namespace.name}. To see how much it helps: "
            f"kvkeep --endpoint {shlex.quote(endpoint_of(namespace))} status",
        )

    def _say(self, level: int, message: str) -> None:
        if self._speaks and not self._is_stopped:
            self._log.log(level, "%s", message)


def endpoint_of(namespace: kvkeep.Namespace) -> str:
    """Returns the endpoint at which `kvkeepctl` finds the server of a namespace."""
    about = namespace.describe()
    route = about["route"]
    return f"unix:{route['to']}" if route is not None and route["transport"] == "socket" else str(about["endpoint"])


def unknown_weights(error: Unknown) -> str:
    """Returns the warning for an engine whose weights cannot be identified."""
    return (
        f"kvkeep: the weights of this engine are unknown, so its blocks are not shared: {error}. "
        'The option "weights_id" names them'
    )
