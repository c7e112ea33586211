"""Stores parts although another engine is writing them.

A put that may drop its blocks skips such parts, which saves their transfer. But that engine may never finish, so a connector
must not report them as stored.
"""

from __future__ import annotations

from collections.abc import Callable

import kvkeep


def put_all(put: Callable[..., kvkeep.PutResult]) -> tuple[kvkeep.PutResult, bytes]:
    """Calls `put`, and again with `keep=True` if it has skipped parts. Returns its last result, and the outcome of each part."""
    first = put()
    if kvkeep.IN_PROGRESS not in first.outcomes:
        return first, first.outcomes
    second = put(keep=True)
    # The second put finds the parts of the first one present.
    pairs = zip(first.outcomes, second.outcomes, strict=True)
    return second, bytes(before if before == kvkeep.STORED else after for before, after in pairs)
