"""Revisions of sessions: reads that belong to one state, changes that require one, and saves that take effect at one moment."""

import threading
from concurrent.futures import ThreadPoolExecutor

import kvkeep
import pytest
from conftest import TOKENS, eventually, layout
from test_branches import PART, archived_tokens, keys_of, open_namespace, put, say, start_with, stored, text

# A reply and a plain append have at most 262,144 token ids.
SEVERAL_PAGES = 300_000


@pytest.fixture
def ns(server):
    with server.namespace(layout(PART)) as ns:
        yield ns


def refused(kind, call, *arguments, **options):
    with pytest.raises(kvkeep.Error) as raised:
        call(*arguments, **options)
    assert raised.value.kind == kind, raised.value


def changes(ns, revision):
    """Each change that can require a revision, for a session of 40 token ids."""
    s = ns.sessions
    return {
        "append": lambda: s.append("bob", from_block=2, token_ids=[7], from_token=40, if_revision=revision),
        "save": lambda: s.save("bob", text(9, 5), if_revision=revision),
        "truncate": lambda: s.truncate("bob", 1, if_revision=revision),
        "fork": lambda: s.fork("bob", "copy", if_revision=revision),
        "delete": lambda: s.delete("bob", if_revision=revision),
    }


def test_reads_return_the_revision_of_what_they_have_read(ns):
    s = ns.sessions
    revision = say(ns, text(1, 40)).session.revision
    assert [each.revision for each in (s.get("bob"), s.tokens("bob"), s.restore("bob"), *s.list())] == [revision] * 4
    assert say(ns, text(1, 41)).session.revision != revision


def test_a_revision_can_be_read_until_the_session_is_cut(ns):
    s = ns.sessions
    chat = text(1, 100)
    revisions = {end: say(ns, chat[:end]).session.revision for end in (20, 40, 100)}
    s.hint("bob", priority=1)
    for end, revision in revisions.items():
        tokens = s.tokens("bob", revision=revision)
        assert (tokens.ids, tokens.total, tokens.revision) == (chat[:end], end, revision)
        assert s.tokens("bob", 10, 20, revision=revision).ids == chat[10 : min(end, 30)]
        assert s.keys("bob", revision=revision) == keys_of(chat[:end])
    say(ns, chat[:32] + text(2, 100))
    for read in (s.tokens, s.keys):
        refused("conflict", read, "bob", revision=revisions[100])
        refused("invalid_argument", read, "bob", revision="yesterday")


@pytest.mark.parametrize("change", ["append", "save", "truncate", "fork", "delete"])
@pytest.mark.parametrize("overtaken_by", ["an edit", "a new session"])
def test_a_change_is_made_only_at_its_revision(ns, change, overtaken_by):
    say(ns, text(0, 20))
    old = say(ns, text(1, 40)).session.revision
    if overtaken_by == "a new session":
        ns.sessions.delete("bob")
        say(ns, text(0, 20))
    current = say(ns, text(2, 40)).session.revision
    before = stored(ns)
    refused("conflict", changes(ns, old)[change])
    assert stored(ns) == before and len(ns.sessions.list()) == len(before)
    changes(ns, current)[change]()
    if change == "delete":
        assert ns.sessions.list() == []
    else:
        expected = {"append": [*text(2, 40), 7], "save": text(9, 5), "truncate": text(2, 16), "fork": text(2, 40)}
        assert ns.sessions.tokens("copy" if change == "fork" else "bob").ids == expected[change]


@pytest.mark.parametrize("change", ["append", "save", "fork"])
def test_a_change_whose_reply_was_lost_can_be_repeated_but_undoes_no_later_one(ns, change):
    call = changes(ns, say(ns, text(1, 40)).session.revision)[change]
    call()
    once = stored(ns)
    call()
    assert stored(ns) == once
    say(ns, text(3, 30))
    refused("conflict", call)
    assert stored(ns)[0] == text(3, 30)


def test_a_fork_of_a_revision_does_not_pass_off_an_older_fork_as_its_result(ns):
    changes(ns, say(ns, text(1, 40)).session.revision)["fork"]()
    refused("conflict", changes(ns, say(ns, text(2, 40)).session.revision)["fork"])
    assert stored(ns, "copy") == [text(1, 40)]


def test_appends_can_follow_each_other_by_their_revisions(ns):
    revision = ns.sessions.open("bob")[0].revision
    for n in range(3):
        revision = ns.sessions.append("bob", from_block=0, token_ids=[n], from_token=n, if_revision=revision).revision
    assert ns.sessions.tokens("bob", revision=revision).ids == [0, 1, 2]


def test_a_deletion_at_a_revision_also_deletes_the_archived_copies(monkeypatch, tmp_path, request):
    server = start_with(f'[archive]\nurl = "{tmp_path}/archive"\ndelay_ms = 100\n', monkeypatch, tmp_path, request)
    ns = open_namespace(server)
    old = say(ns, text(1, 40)).session.revision
    current = say(ns, text(2, 30)).session.revision
    eventually(lambda: archived_tokens(server) == [30, 40])
    refused("conflict", ns.sessions.delete, "bob", if_revision=old)
    assert stored(ns) == [text(2, 30), text(1, 40)]
    assert ns.sessions.delete("bob", if_revision=current) and ns.sessions.list() == []
    eventually(lambda: archived_tokens(server) == [])


def test_a_long_append_is_made_whole_or_not_at_all(ns):
    s = ns.sessions
    ids = text(1, SEVERAL_PAGES)
    keys = [b"%032d" % n for n in range(20)]
    s.open("bob", durability="durable")
    put(ns, keys[:-1])
    refused("conflict", s.append, "bob", keys, from_block=0, token_ids=ids)
    assert (s.get("bob").blocks, s.get("bob").tokens) == (0, 0)
    put(ns, keys)
    for repeated in (False, True):
        assert s.append("bob", keys, from_block=0, token_ids=ids) == (len(keys), len(ids), repeated)
    assert (s.tokens("bob").ids, s.keys("bob"), s.get("bob").appends) == (ids, keys, 1)


def test_a_reader_gets_only_conversations_that_were_saved(ns):
    conversations = [text(0, 3 * TOKENS) + text(seed, SEVERAL_PAGES) for seed in (1, 2)]
    ns.sessions.save("bob", conversations[0], replace=True)
    has_ended = threading.Event()

    def edit():
        try:
            for turn in range(1, 7):
                ns.sessions.save("bob", conversations[turn % 2], replace=True)
        finally:
            has_ended.set()

    with ThreadPoolExecutor() as pool:
        editing = pool.submit(edit)
        while not has_ended.is_set():
            is_saved = ns.sessions.tokens("bob", call=kvkeep.Call(deadline=100)).ids in conversations
            assert is_saved
        editing.result()


def test_a_fork_that_is_deleted_at_once_still_reports_what_it_has_made(ns):
    say(ns, text(1, 40))
    has_ended = threading.Event()

    def delete():
        while not has_ended.is_set():
            ns.sessions.delete("copy")

    with ThreadPoolExecutor() as pool:
        deleters = [pool.submit(delete) for _ in range(4)]
        try:
            assert {ns.sessions.fork("bob", "copy")[0].tokens for _ in range(200)} == {40}
        finally:
            has_ended.set()
    for deleter in deleters:
        deleter.result()


@pytest.mark.parametrize("has_archive", [False, True])
def test_only_one_of_several_deletions_finds_a_session_with_branches(monkeypatch, tmp_path, request, has_archive):
    ns = open_namespace(
        start_with(f'[archive]\nurl = "{tmp_path}/archive"\n' * has_archive, monkeypatch, tmp_path, request)
    )
    with ThreadPoolExecutor(3) as pool:
        for turn in range(5):
            for topic in range(4):
                ns.sessions.save(f"bob {turn}", text(topic, 5), durability="durable")
            assert sorted(pool.map(ns.sessions.delete, [f"bob {turn}"] * 3)) == [False, False, True]


def test_many_saves_at_once_all_end_in_the_session_or_a_branch(server):
    engines = [open_namespace(server, "crowd") for _ in range(8)]
    chats = [text(0, 20) + text(seed + 1, 40) for seed in range(len(engines))]
    for chat in chats:
        put(engines[0], keys_of(chat))

    def save(ns, chat):
        saved = ns.sessions.save("bob", chat, keys_of(chat), durability="durable", call=kvkeep.Call(deadline=100))
        assert (saved.session.blocks, saved.session.tokens) == (3, 60)

    with ThreadPoolExecutor(len(engines)) as pool:
        list(pool.map(save, engines, chats))
    assert sorted(stored(engines[0])) == sorted(chats)
