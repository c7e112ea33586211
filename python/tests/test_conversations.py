"""The queue through which an engine saves its finished requests to their sessions."""

import logging
import os
import socket
import threading
from collections import Counter
from types import SimpleNamespace

import pytest
from conftest import Server, eventually
from kvkeep.connectors import conversations
from kvkeep.connectors.hints import SessionHints
from test_branches import MAX_BRANCHES, ctl, keys_of, open_namespace, put, stored, text


class Engine:
    def __init__(self, ns, max_save_seconds=60.0):
        self.ns = ns
        self.counts = Counter()
        self.attempts = 0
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

    def finish(self, ids, session="bob", blocks=True, **hints):
        keys = b"".join(keys_of(ids)) if blocks else b""
        self.queue.append(SessionHints(session, **hints), ids, keys, 32 if blocks else 0)


@pytest.fixture
def ns(server, request):
    with open_namespace(server, request.node.name) as ns:
        yield ns


def test_an_engine_that_stops_saves_its_waiting_requests_in_their_order(ns, caplog, monkeypatch):
    monkeypatch.setattr(conversations, "CLOSE_SECONDS", 120.0)
    engine = Engine(ns)
    chat = text(0, 200)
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


def test_late_blocks_do_not_undo_a_deletion_just_before_their_save(ns):
    def get_and_delete(session, call):
        sessions.get = ns.sessions.get
        info = ns.sessions.get(session, call=call)
        ns.sessions.delete(session)
        return info

    sessions = SimpleNamespace(save=ns.sessions.save, get=get_and_delete)
    engine = Engine(SimpleNamespace(sessions=sessions, lookup=ns.lookup))
    engine.finish(text(0, 40))
    eventually(lambda: sessions.get is not get_and_delete)
    engine.queue.close()
    assert ns.sessions.list() == []


def test_a_request_can_give_its_session_a_time_to_live_or_leave_it_unstored(ns):
    engine = Engine(ns)
    engine.finish([1], "for ever")
    engine.finish([1], "hint", store=False)
    engine.finish([1], "limited", ttl=3600.0)
    engine.finish([1, 2], "limited")
    engine.finish([1], "renewed", ttl=3600.0)
    engine.finish([1, 2], "renewed", ttl=7200.0)
    engine.queue.close()
    found = [(each.id, each.tokens, each.ttl, each.durability) for each in ns.sessions.list()]
    assert found == [("for ever", 1, None, "durable"), ("limited", 2, 3600, "durable"), ("renewed", 2, 7200, "durable")]
    assert engine.counts == {"sessions_appended": 5}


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
    engine = Engine(ns)
    ids = text(1, 40)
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


def test_an_engine_that_stops_waits_for_the_server_as_long_as_its_user_allows(ns, monkeypatch):
    monkeypatch.setattr(conversations, "CLOSE_SECONDS", 0.0)
    engine = Engine(ns)
    engine.ns = None
    engine.finish([1, 2], blocks=False)
    stop = threading.Thread(target=engine.queue.close, args=(120,))
    stop.start()
    attempts = engine.attempts
    eventually(lambda: engine.attempts > attempts + 3)
    engine.ns = ns
    stop.join()
    assert (engine.counts, stored(ns)) == ({"sessions_appended": 1}, [[1, 2]])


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


def test_each_turn_that_waits_for_the_server_is_named_before_the_engine_can_be_killed(own, caplog, monkeypatch):
    monkeypatch.setattr(conversations, "WARNING_SECONDS", 3600.0)
    caplog.set_level(logging.INFO)
    engine = Engine(open_namespace(own))
    own.kill()
    engine.finish([1, 2])
    engine.finish([1, 2, 3])
    eventually(lambda: all(f"'bob' with {tokens} tokens is not saved yet" in caplog.text for tokens in (2, 3)))
    own.start()
    eventually(lambda: engine.counts == {"sessions_appended": 2})
    assert (caplog.text.count("is not saved yet"), caplog.text.count("tokens is saved")) == (2, 2)


def test_a_stop_names_a_slow_turn_before_it_waits_and_warns_later(ns, caplog, monkeypatch):
    for limit in ("WARNING_SECONDS", "CLOSE_SECONDS", "_CLOSING_BLOCK_SECONDS"):
        monkeypatch.setattr(conversations, limit, 120.0)
    caplog.set_level(logging.INFO)
    engine = Engine(ns)
    all_saved = threading.Event()
    engine.queue.append(SessionHints("bob"), [1, 2], b"", 0, all_saved)
    threading.Thread(target=engine.queue.close, daemon=True).start()
    eventually(lambda: "has yet to save a request of session 'bob'" in caplog.text)
    monkeypatch.setattr(conversations, "WARNING_SECONDS", 0.5)
    eventually(lambda: "is lost if the engine ends first: it has waited for 0.5 s" in caplog.text)
    all_saved.set()
    eventually(lambda: engine.counts == {"sessions_appended": 1})


def test_no_turn_is_lost_while_a_node_of_a_cluster_fails(monkeypatch, tmp_path, request):
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text("the secret of these three nodes")
    monkeypatch.setenv("KVKEEP_NODE_SECRET", str(tmp_path / "secret"))
    nodes = []
    for name in "abc":
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"127.0.0.1:{free.getsockname()[1]}"
        monkeypatch.setenv("KVKEEP_NODES_LISTEN", address)
        monkeypatch.setenv("KVKEEP_NODE_NAME", name)
        nodes.append(Server())
        request.addfinalizer(nodes[-1].close)
        monkeypatch.setenv("KVKEEP_JOIN", os.environ.get("KVKEEP_JOIN", address))
    eventually(lambda: all(node["session_log"] != "learner" for node in ctl(nodes[2], "node", "list")["nodes"]), 60)
    ns = open_namespace(nodes[2])
    chat = text(1, 100)
    title = text(2, 5)
    put(ns, keys_of(chat))
    first = ns.sessions.save("bob", chat[:50], keys_of(chat[:50]), durability="durable").appended
    assert (first.copies, first.wanted_copies) == (2, 2)
    engine = Engine(ns)
    nodes[0].kill()
    engine.finish(chat)
    engine.finish(title)
    eventually(lambda: engine.counts["sessions_appended"] + engine.counts["sessions_failed"] == 2, 120)
    kept = stored(open_namespace(nodes[1]))
    assert kept[0] == title and chat in kept and engine.counts["sessions_failed"] == 0
