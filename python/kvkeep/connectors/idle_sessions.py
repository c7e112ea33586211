"""Lets lookups find the blocks of a session that has left for the archive. A lookup names its session only by a hash,
and a node does not know what a large archive holds until a call names the session by its id."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor

import kvkeep

MIN_WAIT = 0.02
"""Seconds that object storage needs at least. If a prompt may not wait this long, its session is left alone."""
USUAL_WAIT = 0.5
"""Seconds that a prompt waits if the time to compute it is unknown."""
_THREADS = 4
_MAX_WAITING = 256


def stored_blocks(namespace: kvkeep.Namespace, session: str, seconds: float = USUAL_WAIT) -> int:
    """Brings back the record of a session, and returns the number of its usable blocks. 0 after any error."""
    try:
        info = namespace.sessions.get(session, call=kvkeep.Call(deadline=seconds))
    except kvkeep.Error:
        return 0
    return info.blocks if info.weights_current else 0


class Recalls:
    """Runs `stored_blocks` in the background. Used by one thread only."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(_THREADS, "kvkeep-recall")
        self._waiting: list[Future[int]] = []

    def begin(self, namespace: kvkeep.Namespace, session: str, seconds: float) -> Future[int] | None:
        """None: it is not worth it, or too many are waiting."""
        self._waiting = [recall for recall in self._waiting if not recall.done()]
        if seconds < MIN_WAIT or len(self._waiting) >= _MAX_WAITING:
            return None
        self._waiting.append(self._pool.submit(stored_blocks, namespace, session, seconds))
        return self._waiting[-1]
