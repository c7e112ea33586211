"""Stores the conversation of a `PrefixStore.save` in its session.

This runs on the caller's thread, without the queue that vLLM needs (conversations.py), because a script can end or
fork right after `save`. Nothing is repeated later: the next `save` brings the whole conversation again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

import kvkeep

from ..conversations import RequestedDurability, SessionNotSaved

log = logging.getLogger("kvkeep.transformers")

_ANY_KEY = bytes(32)


@dataclass(frozen=True)
class Conversation:
    """What one `save` stores in a session."""

    session: str
    token_ids: list[int]
    keys: list[bytes]
    """Of the whole blocks that may be shared."""
    stored_blocks: int
    """How many of them were found or put."""
    durability: RequestedDurability
    replace: bool

    def save(
        self, namespace: kvkeep.Namespace | None, call: Callable[[], kvkeep.Call], put_from: Callable[[int], object]
    ) -> None:
        """`put_from` puts the blocks from this one on. Raises SessionNotSaved."""
        if namespace is None:
            raise self._not_saved("the store is not connected to a namespace")
        try:
            # A call for sessions would wait for a dead server until its deadline, whereas a lookup gives up quickly.
            if namespace.lookup([_ANY_KEY], call=call().uncounted()).reason == "unreachable":
                raise self._not_saved(namespace.describe()["why"] or "the server is unreachable")
            if missing := self._append(namespace, call()):
                # The lookup has found them on another node, or they were evicted since.
                put_from(self.stored_blocks - missing)
                missing = self._append(namespace, call())
        except (kvkeep.Error, ValueError, OverflowError) as e:
            raise self._not_saved(str(e)) from e
        if missing := missing + len(self.keys) - self.stored_blocks:
            raise SessionNotSaved(
                f"session {self.session} has all token ids, but the last {missing} of {len(self.keys)} blocks were "
                "not stored. The next save adds them; `kvkeep status` shows whether the server is full"
            )

    def _append(self, namespace: kvkeep.Namespace, call: kvkeep.Call) -> int:
        """Returns the number of blocks that were left out because this node does not have them."""
        saved = namespace.sessions.save(
            self.session,
            self.token_ids,
            self.keys[: self.stored_blocks],
            durability=self.durability,
            replace=self.replace,
            call=call,
        )
        if saved.branch is not None:
            log.info("kvkeep: a conversation diverged from session %s, which is kept as %s", self.session, saved.branch)
        for branch in saved.dropped:
            log.warning(
                "kvkeep: session %s has too many branches, so %s with %d tokens was deleted. Pin a branch to keep it",
                self.session,
                branch.id,
                branch.tokens,
            )
        return saved.missing_blocks

    def _not_saved(self, why: str) -> SessionNotSaved:
        return SessionNotSaved(f"session {self.session} was not saved: {why}. The next save brings all of it again")
