"""A client that saves a growing conversation after each put, as a connector with sessions does."""

from collections.abc import Callable
from typing import TypeVar

import kvkeep
from testbed.sequences import Violation

from .cast import ORDINARY_BYTES
from .engine import LEASE_SECONDS, Engine
from .journal import Call
from .prefixes import BLOCK_TOKENS, Prefix, token_ids

T = TypeVar("T")
TURNS = 3
TAIL_TOKENS = 2000
"""Of each turn, beyond the blocks. They make the token ids large enough to be stored in blocks of their own."""


class SessionWriter(Engine):
    def round(self) -> None:
        """Every other round is that of an engine."""
        if self.draw.random() < 0.5:
            super().round()
            return
        self.rounds += 1
        conversation, turn = divmod(self.rounds, TURNS)
        blocks = self.model.blocks_in(ORDINARY_BYTES[turn])
        prefix = Prefix(f"{self.role.seed}-{self.role.client}-chat-{conversation}", blocks)
        self.converse(prefix, self.draw.choice(["tokens", "restore"]), turn + 1)

    def _attempt(self, kind: str, session: str, tokens: int, action: Callable[[kvkeep.Call, Call], T]) -> T | None:
        context = kvkeep.Call(deadline=self.patience().deadline)
        with self.call(kind, session, tokens) as call:
            try:
                return action(context, call)
            except kvkeep.Error as error:
                call.fail(error.kind, error)
        return None

    def converse(self, prefix: Prefix, check: str, turns: int = 1) -> None:
        """`check` is the call that follows the save."""
        self.store(prefix, "keep")
        sessions = self.namespace.sessions
        session = prefix.name
        ids = token_ids(session, prefix.blocks * BLOCK_TOKENS + turns * TAIL_TOKENS)
        durability = "durable" if sum(session.encode()) % 2 else "persistent"

        def save(context: kvkeep.Call, call: Call) -> kvkeep.Saved:
            saved = sessions.save(session, ids, prefix.keys, durability=durability, call=context)
            if saved.missing_blocks:
                call.fail("missing_blocks", f"{saved.missing_blocks} of {prefix.blocks}")
            return saved

        def read(context: kvkeep.Call, _: Call) -> None:
            if sessions.tokens(session, call=context).ids != ids:
                raise Violation("wrong byte", f"the session {session} has other token ids than were saved")
            self.journal.count("verified sessions: by their writer")

        def restore(context: kvkeep.Call, call: Call) -> None:
            restored = sessions.restore(session, lease=LEASE_SECONDS, call=context)
            if restored.lease_id:
                self.namespace.release(restored.lease_id)
            if restored.late:
                call.fail("late")
            elif durability == "durable" and not restored.is_whole:
                call.fail("missing_blocks", restored.missing)

        if self._attempt("save", session, len(ids), save):
            self._attempt(check, session, len(ids), read if check == "tokens" else restore)

    def begin(self, kind: str, prefix: Prefix) -> None:
        if kind in ("save", "restore"):
            self.converse(prefix, check="restore")
        else:
            super().begin(kind, prefix)
