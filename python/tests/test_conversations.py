"""The queue through which an engine saves its finished requests to their sessions."""

import logging
from collections import Counter

import pytest
from conftest import eventually
from kvkeep.connectors import conversations
from kvkeep.connectors.hints import SessionHints
from test_branches import MAX_BRANCHES, keys_of, open_namespace, put, stored, text


class Engine:
    def __init__(self, ns, max_save_seconds=60.0):
        self.ns, self.counts, self.attempts = ns, Counter(), 0
        self.queue = conversations.Conversations(
            self.namespace,
            lambda name: self.counts.update([name]),
            logging.getLogger(),
            durability="durable",
            max_save_seconds=max_save_seconds,
        )

    def namespace(self):
        self.attempts += 1
        return self.ns

    def finish(self, ids, session="bob", blocks=True, replace=False):
        keys = b"".join(keys_of(ids)) if blocks else b""
        self.queue.append(SessionHints(session, replace=replace), ids, keys, 32 if blocks else 0)


@pytest.fixture
def ns(server, request):
    with open_namespace(server, request.node.name) as ns:
        yield ns


def test_an_engine_that_stops_saves_its_waiting_requests_in_their_order(ns, caplog, monkeypatch):
    monkeypatch.setattr(conversations, "CLOSE_SECONDS", 120.0)
    engine, chat = Engine(ns), text(0, 200)
    put(ns, keys_of(chat))
    engine.finish(chat)
    for side in range(1, 11):
        engine.finish(text(side, 5))
    engine.finish(text(11, 5), replace=True)
    for other in range(300):
        engine.finish([other], f"other {other}")
    engine.queue.close()
    kept = stored(ns)
    assert (kept[0], kept[1], kept[-1], len(kept)) == (text(11, 5), text(9, 5), chat, 1 + MAX_BRANCHES)
    assert engine.counts == {"sessions_appended": 312, "session_branches": 10, "session_branches_dropped": 2}
    assert caplog.text.count("with 5 tokens was deleted") == 2


def test_a_request_is_repeated_until_the_server_is_back(own, monkeypatch):
    monkeypatch.setattr(conversations, "_CALL_SECONDS", 0.05)
    ns = open_namespace(own)
    engine = Engine(ns)
    own.kill()
    engine.finish(text(1, 40), blocks=False)
    eventually(lambda: engine.attempts > 5)
    monkeypatch.undo()
    own.start()
    eventually(lambda: engine.counts)
    assert engine.counts == {"sessions_appended": 1} and stored(ns) == [text(1, 40)]


def test_late_blocks_are_added_and_delay_no_other_session(ns):
    engine, ids = Engine(ns), text(1, 40)
    for session in ("bob", "b", "c", "d", "e"):
        engine.finish(ids, session)
    engine.finish([1], "short")
    eventually(lambda: engine.counts and [each.tokens for each in ns.sessions.list()] == [40] * 5 + [1])
    put(ns, keys_of(ids))
    eventually(lambda: engine.counts == {"sessions_appended": 6})
    assert ns.sessions.keys("bob") == keys_of(ids)


def test_blocks_that_never_arrive_are_reported(ns, caplog):
    engine = Engine(ns, max_save_seconds=0.2)
    engine.finish(text(1, 40))
    eventually(lambda: "not its last 2 blocks" in caplog.text)
    assert engine.counts == {"sessions_appended": 1, "sessions_incomplete": 1} and stored(ns) == [text(1, 40)]


def test_every_request_that_is_not_saved_is_reported(ns, caplog, monkeypatch):
    monkeypatch.setattr(conversations, "MAX_WAITING_BYTES", 10_000)
    monkeypatch.setattr(conversations, "CLOSE_SECONDS", 0.1)
    engine = Engine(ns)
    ns.sessions.open("cached")
    engine.finish([1], "cached")
    eventually(lambda: "another durability" in caplog.text)
    engine.ns = None
    engine.finish([1], "waiting")
    engine.finish([1] * 3000, "large")
    engine.queue.close()
    engine.finish([1], "late")
    assert engine.counts == {"sessions_failed": 4}
    assert all(f"not appended to session {session}:" in caplog.text for session in ("waiting", "large", "late"))
