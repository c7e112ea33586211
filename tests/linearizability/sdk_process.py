"""A client process, which makes the SDK's calls that its input names. It also works with the package of release 0.5.0."""

import json
import sys

import kvkeep

from linearizability import transcripts

NAMESPACE = "histories"
BLOCK_BYTES = 64
REFUSALS = {
    "append": {"conflict": "conflict"},
    "create_by_fork": {"conflict": "exists"},
    "truncate": {"invalid_argument": "too_short"},
    "fork": {"invalid_argument": "too_short"},
}
"""The errors that are an outcome in the model."""


def connect(endpoint: str, deadline: float) -> kvkeep.Namespace:
    layout = kvkeep.KvLayout(
        "model",
        [kvkeep.Group(transcripts.TOKENS_PER_BLOCK, BLOCK_BYTES)],
        dtype="bf16",
        memory_layout="none",
        hash_algorithm="none",
        tokens_per_block=transcripts.TOKENS_PER_BLOCK,
    )
    client = kvkeep.Client(endpoint, deadline=deadline, liveness_timeout=10, connect_timeout=10)
    return client.namespace(NAMESPACE, layout, "weights")


def revision_of(result: object) -> dict:
    return {"revision": getattr(result, "revision", None)}


class SdkCalls:
    """Each method returns the fields that it adds to its operation in the history."""

    def __init__(self, sessions: kvkeep.Sessions) -> None:
        self._sessions = sessions

    def run(self, how: str, session: str, op: dict) -> dict:
        try:
            return {"outcome": "done"} | (getattr(self, how)(session, **op) or {})
        except kvkeep.Error as error:
            outcome = ({"unknown_session": "absent"} | REFUSALS.get(how, {})).get(error.kind)
            is_block_missing = "index_in_append" in error.context
            if not outcome or is_block_missing or how == "save":
                return {"outcome": "unknown", "error": f"{error.kind}: {error}"}
            return {"outcome": outcome}

    def save(self, session, tokens, blocks, replace):
        ids = transcripts.token_ids(tokens)
        saved = self._sessions.save(
            session, ids, transcripts.keys(tokens, blocks), durability="durable", replace=replace
        )
        return {"blocks": blocks - saved.missing_blocks, "missing_blocks": saved.missing_blocks}

    def append(self, session, from_token, from_block, turn, blocks, content):
        turns = [(0, from_token), turn]
        self._sessions.append(
            session,
            transcripts.keys(turns, blocks, from_block),
            from_block=from_block,
            token_ids=transcripts.token_ids(turns, from_token),
            from_token=from_token,
            content=[(position, 1, b"%d" % label) for label, position in content],
        )

    def truncate(self, session, blocks, keep_tokens):
        self._sessions.truncate(session, blocks, keep_tokens=keep_tokens)

    def open(self, session, **_):
        _, is_created = self._sessions.open(session, durability="durable")
        return {"outcome": "done" if is_created else "exists"}

    def create_by_fork(self, session, origin, **_):
        _, is_created = self._sessions.fork(origin, session)
        return {"outcome": "done" if is_created else "exists"}

    def delete(self, session):
        return {"outcome": "done" if self._sessions.delete(session) else "absent"}

    def get(self, session):
        info = self._sessions.get(session)
        return {"seen": {"length": info.tokens, "blocks": info.blocks, "uid": str(info.uid)} | revision_of(info)}

    def tokens(self, session):
        read = self._sessions.tokens(session)
        if read.damaged:
            return {"outcome": "unknown", "error": "the token ids are damaged"}
        content = [(int(content_id), position) for position, _, content_id in read.content]
        seen = {"tokens": transcripts.turns_of(read.ids), "content": content, "length": read.total}
        return {"seen": seen | revision_of(read)}

    def keys(self, session):
        return {"seen": {"keys": transcripts.runs_of_keys(self._sessions.keys(session))}}

    def restore(self, session):
        restored = self._sessions.restore(session)
        return {"seen": {"length": restored.tokens, "blocks": restored.total_blocks} | revision_of(restored)}

    def fork(self, session, to, at_block):
        self._sessions.fork(session, to, at_block)


def main(endpoint: str, deadline: str) -> None:
    calls = SdkCalls(connect(endpoint, float(deadline)).sessions)
    for line in sys.stdin:
        print(json.dumps(calls.run(*json.loads(line))), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
