"""Sessions that exist only because a request had an id give way beyond their share, and no others do."""

import logging
from collections import Counter

import kvkeep
import pytest
from conftest import eventually, layout
from kvkeep.connectors.conversations import Conversations
from kvkeep.connectors.hints import HintReader
from testbed.kvkeepd import Kvkeepd, sizes

IDS = list(range(7168))
BYTES = 4 * len(IDS) + 4096
SHARE = (64 << 20) // 100
"""It holds 20 such sessions, of which 18 stay after an eviction."""


class Store:
    def __init__(self, folder, percent=1, more=""):
        config = folder / "kvkeep.toml"
        config.write_text(f"[sessions]\nimplicit_percent = {percent}\n{more}")
        self.server = Kvkeepd("--config", config, "--listen", "127.0.0.1:0", *sizes("64MiB", "64MiB"))
        self.server.start_or_close()
        self.connect()

    def connect(self):
        self.ns = kvkeep.Client(self.server.endpoint, liveness_timeout=20).namespace("chat", layout(64), "weights")
        assert self.ns.ready(30)
        self.sessions = self.ns.sessions

    def request(self, session, hints=None, durability=None):
        """Ends a request as vLLM's connector does."""
        counts = Counter()
        log = logging.getLogger()
        queue = Conversations(
            lambda: self.ns, lambda name: counts.update([name]), log, durability=durability, max_save_seconds=60
        )
        queue.append(HintReader(log).read(hints, session), IDS, b"", 0)
        eventually(lambda: counts, 60)
        queue.close()
        assert counts == {"sessions_appended": 1}

    def fill(self, first, end):
        for chat in chats(first, end):
            self.sessions.save(chat, IDS, implicit=True)

    def active(self):
        return {each.id for each in self.sessions.list(active_only=True)}

    def warnings(self):
        return [each for each in self.server.ctl("status")["warnings"] if "sessions.implicit_percent" in each]

    def count(self, name):
        return self.server.ctl("status")["counters"][f"kvkeep_{name}_total"]


def chats(first, end):
    return [f"chat {number:02}" for number in range(first, end)]


@pytest.fixture
def start(tmp_path, request):
    def started(**settings):
        store = Store(tmp_path, **settings)
        request.addfinalizer(store.server.close)
        return store

    return started


def test_status_warns_first_and_then_the_longest_unused_free_their_space(start):
    store = start()
    store.fill(0, 16)
    assert not store.warnings()
    store.fill(16, 20)
    (warning,) = store.warnings()
    assert f"use {20 * BYTES * 100 // SHARE} %" in warning and store.active() == set(chats(0, 20))
    store.request("chat 00")
    store.sessions.restore("chat 01")
    store.server.kill()
    store.server.start()
    store.connect()
    store.fill(20, 21)
    eventually(lambda: store.count("gc_collected_blocks") == 3, 60)
    assert store.active() == {*chats(0, 2), *chats(5, 21)} and store.count("sessions_evicted") == 3
    store.request("chat 02")
    assert store.sessions.tokens("chat 02").ids == IDS


def test_no_session_that_somebody_asked_to_keep_gives_way(start, tmp_path):
    store = start()
    sessions = store.sessions
    sessions.open("opened first")
    store.request("durable", durability="durable")
    requests = {
        "opened later": sessions.open,
        "saved": lambda name: sessions.save(name, IDS),
        "forked": lambda name: sessions.fork(name, "fork"),
        "pinned": sessions.pin,
        "persistent": lambda name: store.request(name, durability="persistent"),
        "with a ttl": lambda name: store.request(name, {"ttl_s": 3600}),
        "stored": lambda name: store.request(name, {"store": True}),
    }
    for name, keep in requests.items():
        store.request(name)
        keep(name)
    store.request("abandoned")
    store.server.ctl("session", "export", "abandoned", tmp_path / "file")
    store.server.ctl("session", "import", tmp_path / "file", "--id", "imported")
    kept = [*requests, "opened first", "durable", "fork", "imported"]
    for name in kept:
        store.request(name)
    assert [each.id for each in sessions.list() if "kvkeep.implicit" in each.attributes] == ["abandoned"]
    store.fill(0, 20)
    eventually(lambda: store.active() == {*kept, *chats(2, 20)}, 60)
    assert all(sessions.tokens(name).ids == IDS for name in kept)
    assert sessions.get("persistent").durability == "persistent"


def test_the_share_of_a_tenant_with_a_quota_follows_from_the_quota(start):
    store = start(percent=4)
    store.server.ctl("tenant", "set-quota", "default", "--nvme", "16MiB")
    store.fill(0, 21)
    eventually(lambda: store.active() == set(chats(3, 21)), 60)


def test_a_setting_keeps_all_sessions(start):
    store = start(percent=0)
    store.fill(0, 21)
    assert [each.attributes for each in store.sessions.list()] == [{}] * 21 and not store.warnings()


def test_with_an_archive_they_leave_for_it_and_return(start, tmp_path):
    store = start(more=f'[archive]\nurl = "file://{tmp_path}/archive"\ndelay_ms = 100\n')
    store.fill(0, 21)
    eventually(lambda: len(store.active()) <= 20, 60)
    left = set(chats(0, 21)) - store.active()
    assert left <= set(chats(0, 3)) and not store.count("sessions_evicted")
    for name in left:
        assert store.sessions.tokens(name).ids == IDS
        assert store.sessions.open(name)[0].attributes == {}
