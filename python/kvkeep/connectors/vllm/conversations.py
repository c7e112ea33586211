"""Appends the finished requests of a conversation to its session, so that it can be listed, restored, pinned and deleted as one object. This
runs on its own thread, because calls for sessions wait for the server."""

from __future__ import annotations

import logging
import queue
import threading
import time

import kvkeep

from ..binding import Binding
from .metrics import Stats

log = logging.getLogger("vllm.kvkeep")

_MAX_WAITING = 256
"""Maximum number of waiting requests. Further ones are not appended."""
_TRIES = 4
_PAUSE = 0.25
"""Seconds between two attempts: the last blocks of a request may still be on the way to the server."""


class Conversations:
    """The thread starts with the first request that has a session."""

    def __init__(self, binding: Binding, stats: Stats, tokens_per_block: int, durability: str):
        self._binding, self._stats, self._tokens_per_block = binding, stats, tokens_per_block
        # None: a new session is `cached`, and a session that another program has made `durable` stays so.
        self._durability = None if durability == "cached" else durability
        self._waiting: queue.Queue = queue.Queue(_MAX_WAITING)
        self._thread: threading.Thread | None = None

    def append(self, session: str, keys: bytes, key_len: int, request) -> None:
        """Never waits."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="kvkeep-sessions", daemon=True)
            self._thread.start()
        try:
            self._waiting.put_nowait((session, keys, key_len, list(request.all_token_ids)))
        except queue.Full:
            self._stats.count("sessions_failed")

    def close(self) -> None:
        if self._thread is not None:
            try:
                self._waiting.put_nowait(None)
            except queue.Full:
                pass

    def _run(self) -> None:
        while (item := self._waiting.get()) is not None:
            session, keys, key_len, tokens = item
            for left in reversed(range(_TRIES)):
                try:
                    self._append(session, keys, key_len, tokens)
                    self._stats.count("sessions_appended")
                    break
                except kvkeep.Error as e:
                    if left == 0:
                        log.warning("kvkeep: a request was not appended to session %s: %s", session, e)
                        self._stats.count("sessions_failed")
                    else:
                        time.sleep(_PAUSE)

    def _append(self, session: str, keys: bytes, key_len: int, tokens: list[int]) -> None:
        sessions = self._binding.namespace.sessions
        info, made = sessions.open(session, durability=self._durability)
        prefix = [keys[i : i + key_len] for i in range(0, len(keys), key_len)]
        if not info.weights_current:
            # Its blocks were dropped. Its token ids are kept until the conversation has become another one.
            there = sessions.tokens(session).ids
            info = sessions.truncate(session, 0, keep_tokens=there[: len(tokens)] == tokens[: len(there)])
        have = info.blocks
        if not made and have:
            pairs = list(zip(sessions.keys(session), prefix))
            same = next((n for n, (there, ours) in enumerate(pairs) if there not in (None, ours)), len(pairs))
            if any(there is None for there, _ in pairs):
                # The keys of blocks that are only on other nodes, or that were evicted, are unknown. Every node has the token ids.
                there = sessions.tokens(session).ids
                equal = next((n for n, (a, b) in enumerate(zip(there, tokens)) if a != b), len(there))
                same = min(same, equal // self._tokens_per_block)
            if same == len(prefix):
                return
            if same < have:
                # The conversation was edited: from this block on it is another one.
                info = sessions.truncate(session, same)
                have = same
        known = info.tokens
        sessions.append(
            session,
            keys[have * key_len :],
            key_len=key_len,
            from_block=have,
            token_ids=tokens[known : len(prefix) * self._tokens_per_block],
            from_token=known,
        )
