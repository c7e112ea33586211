"""Saves the finished requests of an engine to their sessions. Threads do that, because calls for sessions wait for the
server. The requests of one session are saved in their order, and a session that must wait does not delay others."""

from __future__ import annotations

import itertools
import logging
import threading
import time
from array import array
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Literal

import kvkeep

from .hints import SessionHints

MAX_WAITING_BYTES = 256 << 20
"""Memory for the token ids and keys of waiting requests. Further requests are not saved."""
RETRY_SECONDS = 300.0
"""A request is repeated for this time after its end."""
CLOSE_SECONDS = 10.0
"""An engine that stops waits at least this long for its requests to be saved."""
WARNING_SECONDS = 5.0
"""The log names a request that is unsaved for this long, or while the server is unreachable. That cannot wait for the
stop, because vLLM kills its engine after a timeout, by default at once."""
_WATCH_SECONDS = 0.1
_THREADS = 4
_REQUEST_BYTES = 1024
"""Memory of a waiting request without its token ids and keys."""
_CALL_SECONDS = 120.0
_FIRST_PAUSE = 0.05
_MAX_PAUSE = 2.0
_CLOSING_BLOCK_SECONDS = 1.0
"""In an engine that stops, blocks that have not arrived after this time never will."""
_TEMPORARY = ("unreachable", "late", "expired")
"""Kinds of errors after which a save can be repeated, although other calls cannot."""

RequestedDurability = Literal["persistent", "durable"] | None
"""None: a new session is `cached`, and an existing one keeps its durability."""


class SessionNotSaved(RuntimeError):
    """The session lacks token ids or blocks of the conversation. Repeating the `save` is safe."""


def session_durability(of_blocks: str, durable_sessions: bool, persistent_sessions: bool) -> RequestedDurability:
    """Returns the strongest durability for which the options of a connector ask."""
    if durable_sessions or of_blocks == "durable":
        return "durable"
    return "persistent" if persistent_sessions else None


@dataclass(slots=True)
class _Turn:
    """A finished request."""

    hints: SessionHints
    token_ids: array[int]
    keys: bytes
    key_len: int
    ended: float
    all_saved: threading.Event | None
    due: float = 0.0
    pause: float = _FIRST_PAUSE
    problem: str = "it was still waiting"
    saved: kvkeep.Saved | None = None
    """The last result. If there is one, the session has all token ids."""
    is_named: bool = False
    """A warning has said that it is not saved yet."""

    @property
    def size(self) -> int:
        return _REQUEST_BYTES + len(self.keys) + self.token_ids.itemsize * len(self.token_ids)


class Conversations:
    """The queue of finished requests. Whatever it cannot save, it logs and counts. Thread safe."""

    def __init__(
        self,
        namespace: Callable[[], kvkeep.Namespace | None],
        count: Callable[[str], None],
        log: logging.Logger,
        *,
        durability: RequestedDurability,
        max_save_seconds: float,
    ):
        """`namespace` returns None while the engine has none. `count` increments a counter. `max_save_seconds`: the
        blocks of a request can arrive at the server until this long after its end."""
        self._namespace = namespace
        self._count = count
        self._log = log
        self._durability = durability
        self._block_seconds = max_save_seconds
        self._changed = threading.Condition()
        self._waiting: dict[str, deque[_Turn]] = {}
        self._running: set[str] = set()
        self._bytes = self._threads = 0
        self._is_closed = False
        self._watched: dict[int, _Turn] = {}
        """The waiting requests that no warning has named, by their `id`, the oldest first."""

    def append(
        self,
        hints: SessionHints,
        token_ids: Iterable[int],
        keys: bytes,
        key_len: int,
        all_saved: threading.Event | None = None,
    ) -> None:
        """Adds a finished request: all its token ids, and the joined keys of its saved blocks. Never waits.

        `all_saved` delays it, because the server takes a block into a session without its windows and states.
        """
        if not hints.store:
            return
        turn = _Turn(hints, array("I", token_ids), keys, key_len or 1, time.monotonic(), all_saved)
        with self._changed:
            if self._is_closed:
                self._report(turn, "the engine has stopped")
            elif self._bytes + turn.size > MAX_WAITING_BYTES:
                self._report(turn, f"requests with {MAX_WAITING_BYTES} bytes of token ids and keys are waiting")
            else:
                self._bytes += turn.size
                self._waiting.setdefault(hints.session, deque()).append(turn)
                self._watched[id(turn)] = turn
                self._changed.notify_all()
                if not self._threads:
                    threading.Thread(target=self._watch, name="kvkeep-unsaved", daemon=True).start()
                if self._threads < min(_THREADS, len(self._waiting)):
                    threading.Thread(target=self._run, name="kvkeep-sessions", daemon=True).start()
                    self._threads += 1

    def close(self, shutdown_timeout: float = 0.0) -> None:
        """Waits until all requests are saved, for as long as the engine's user allows, or else `CLOSE_SECONDS`."""
        with self._changed:
            self._is_closed = True
            self._block_seconds = min(self._block_seconds, _CLOSING_BLOCK_SECONDS)
            for turn in self._watched.values():
                self._log.info(
                    "kvkeep: the engine stops, and has yet to save a request of session %r", turn.hints.session
                )
            self._changed.wait_for(lambda: not self._waiting, max(shutdown_timeout, CLOSE_SECONDS))
            for turns in self._waiting.values():
                for turn in turns:
                    self._report(turn, f"the engine has stopped, and {turn.problem}")
            self._waiting.clear()
            self._changed.notify_all()

    def _watch(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._watched or self._is_closed)
                if not self._watched:
                    return
                oldest = next(iter(self._watched.values()))
            if time.monotonic() - oldest.ended >= _WATCH_SECONDS:
                is_reachable = self._is_reachable()
                with self._changed:
                    self._name_overdue(is_reachable)
            time.sleep(_WATCH_SECONDS)

    def _is_reachable(self) -> bool:
        """Asks with a lookup, because a call for a session waits for a lost server until its deadline."""
        if (namespace := self._namespace()) is None:
            return False
        try:
            return namespace.lookup([], call=kvkeep.Call(deadline=_MAX_PAUSE).uncounted()).reason != "unreachable"
        except kvkeep.Error:
            return False

    def _name_overdue(self, is_reachable: bool) -> None:
        latest = time.monotonic() - (WARNING_SECONDS if is_reachable else 0.0)
        for turn in list(itertools.takewhile(lambda turn: turn.ended <= latest, self._watched.values())):
            del self._watched[id(turn)]
            if turn.saved is None:
                turn.is_named = True
                self._log.warning(
                    "kvkeep: a request of session %r with %d tokens is not saved yet, and is lost if the engine ends first: %s",
                    turn.hints.session,
                    len(turn.token_ids),
                    f"it has waited for {WARNING_SECONDS:g} s"
                    if is_reachable
                    else "the engine is not connected to the server",
                )

    def _run(self) -> None:
        while (turn := self._next()) is not None:
            is_over = self._attempt(turn)
            session = turn.hints.session
            with self._changed:
                self._running.remove(session)
                self._changed.notify_all()
                # `close` has reported the request.
                if session not in self._waiting:
                    continue
                # The session goes to the end, so that all of them get their turn.
                turns = self._waiting.pop(session)
                if is_over:
                    self._bytes -= turns.popleft().size
                    self._report(turn, turn.problem)
                else:
                    turn.due = time.monotonic() + turn.pause
                    turn.pause = min(2 * turn.pause, _MAX_PAUSE)
                if turns:
                    self._waiting[session] = turns

    def _next(self) -> _Turn | None:
        """Waits for the first request of a session to be due. None: the queue is closed and empty."""
        with self._changed:
            while self._waiting or not self._is_closed:
                now = time.monotonic()
                pause = None
                for session, turns in self._waiting.items():
                    if session in self._running:
                        continue
                    if turns[0].due <= now:
                        self._running.add(session)
                        return turns[0]
                    pause = min(turns[0].due - now, pause or _MAX_PAUSE)
                self._changed.wait(pause)
            return None

    def _attempt(self, turn: _Turn) -> bool:
        """Returns False if the request must be repeated."""
        if turn.all_saved and not turn.all_saved.is_set() and time.monotonic() - turn.ended < self._block_seconds:
            return False
        try:
            if (namespace := self._namespace()) is not None:
                return self._save(namespace.sessions, turn)
            turn.problem = "the engine is not connected to a namespace"
        except kvkeep.Error as e:
            turn.problem = str(e)
            if not e.retryable and e.kind not in _TEMPORARY:
                return True
        except Exception as e:  # noqa: BLE001 (the thread must survive for the other sessions)
            self._log.exception("kvkeep: a bug in the connector")
            turn.problem = repr(e)
            return True
        if time.monotonic() - turn.ended > RETRY_SECONDS:
            return True
        # Thousands of sessions can fail at once, and their attempts must leave the GIL to the engine.
        time.sleep(_FIRST_PAUSE)
        return False

    def _save(self, sessions: kvkeep.Sessions, turn: _Turn) -> bool:
        session = turn.hints.session
        call = kvkeep.Call(deadline=_CALL_SECONDS)
        revision = None
        if turn.saved is not None:
            # Late blocks must not undo a deletion, or the request of another engine.
            before = turn.saved.session
            now = sessions.get(session, call=call)
            if (before.uid, before.appends) != (now.uid, now.appends):
                turn.problem = "another client has changed the session"
                return True
            revision = now.revision
        if turn.saved is None and turn.hints.ttl is not None:
            sessions.open(session, durability=self._durability, ttl=turn.hints.ttl, call=call)
        is_last_attempt = time.monotonic() - turn.ended > self._block_seconds
        turn.saved = saved = self._store(sessions, turn, revision, call)
        turn.problem = "the server does not have them"
        with self._changed:
            if saved.branch is not None:
                self._count("session_branches")
                self._log.info("kvkeep: a request diverged from session %s, which is kept as %s", session, saved.branch)
            for branch in saved.dropped:
                self._count("session_branches_dropped")
                self._log.warning(
                    "kvkeep: session %s has too many branches, so %s with %d tokens was deleted. Pin a branch to keep it",
                    session,
                    branch.id,
                    branch.tokens,
                )
        return not saved.missing_blocks or is_last_attempt

    def _store(self, sessions: kvkeep.Sessions, turn: _Turn, revision: str | None, call: kvkeep.Call) -> kvkeep.Saved:
        """With a `revision`, this fails if another client has changed the session since."""
        save = partial(
            sessions.save,
            turn.hints.session,
            turn.token_ids,
            turn.keys,
            key_len=turn.key_len,
            replace=turn.hints.replace,
            call=call,
        )
        if revision is not None:
            try:
                return save(if_revision=revision)
            except kvkeep.Error as e:
                # A node up to 0.5 cannot check it, and neither can a save that needs several requests.
                if e.kind not in ("config", "too_large"):
                    raise
        is_implicit = self._durability is None and turn.hints.ttl is None and not turn.hints.is_kept
        return save(durability=self._durability, implicit=is_implicit)

    def _report(self, turn: _Turn, problem: str) -> None:
        """Counts the end of a request. `problem` explains what it lacks."""
        session = turn.hints.session
        self._watched.pop(id(turn), None)
        if turn.saved is None:
            self._count("sessions_failed")
            self._log.warning("kvkeep: a request was not appended to session %s: %s", session, problem)
            return
        if turn.is_named:
            self._log.info("kvkeep: the request of session %r with %d tokens is saved", session, len(turn.token_ids))
        self._count("sessions_appended")
        if missing := turn.saved.missing_blocks:
            self._count("sessions_incomplete")
            message = "kvkeep: session %s has all token ids of a request, but not its last %d blocks: %s"
            self._log.warning(message, session, missing, problem)
