"""Whole conversations in sessions: `Sessions.save`, the branches that it keeps, and their deletion."""

import glob
import hashlib
import json
import os
import pickle
import random
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import kvkeep
import pytest
from conftest import TOKENS, Server, eventually, layout

MAX_BRANCHES = 8
PART = 64


def text(seed, length):
    return random.Random(seed).choices(range(50_000), k=length)


def keys_of(ids, salt=""):
    return [hashlib.sha256(f"{salt}{ids[:end]}".encode()).digest() for end in range(TOKENS, len(ids) + 1, TOKENS)]


def branch_id(session):
    checked = f"{session}~branch-0123456789ab"
    return checked + hashlib.sha256(checked.encode()).hexdigest()[:8]


def put(ns, keys):
    if keys:
        assert ns.put_from(keys, [key * 2 for key in keys]).all_kept
    return keys


def say(ns, ids, session="bob", salt="", durability="durable", **options):
    return ns.sessions.save(session, ids, put(ns, keys_of(ids, salt)), durability=durability, **options)


def stored(ns, session="bob"):
    """The token ids of a session, and then those of its branches."""
    return [
        ns.sessions.tokens(each).ids for each in (session, *(branch.id for branch in ns.sessions.branches(session)))
    ]


def ctl(server, *words, code=0):
    program = Path(os.environ["KVKEEP_KVKEEPD"]).with_name("kvkeepctl")
    command = [program, "--endpoint", server.endpoint, "--json", *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stderr
    return json.loads(done.stdout or done.stderr)


def open_namespace(server, name="chat", weights="weights"):
    ns = server.client(liveness_timeout=5.0).namespace(name, layout(PART), weights)
    assert ns.ready(30)
    return ns


@pytest.fixture
def ns(server):
    with server.namespace(layout(PART)) as ns:
        yield ns


def test_a_session_has_all_token_ids(ns):
    ids = text(1, 100)
    for end in (5, 15, 16, 37, 100):
        saved = say(ns, ids[:end])
        assert (saved.session.blocks, saved.session.tokens, saved.branch) == (end // TOKENS, end, None)
        assert stored(ns) == [ids[:end]] and (saved.appended.copies, saved.appended.wanted_copies) == (1, 1)
    restored = ns.sessions.restore("bob")
    assert (restored.compute_from_token, restored.tokens) == (96, 100)
    assert (ns.sessions.fork("bob", "whole")[0].tokens, ns.sessions.fork("bob", "cut", 2)[0].tokens) == (100, 32)
    for repeated in (ids, ids[:40], ids[:3]):
        appended = say(ns, repeated).appended
        assert (appended[:2], appended.copies, stored(ns)) == ((6, 100), 1, [ids])


def test_an_append_reports_its_copies_and_stays_a_tuple_of_three(ns):
    ns.sessions.open("a", durability="durable")
    result = ns.sessions.append("a", from_block=0, token_ids=[1, 2])
    assert result == (0, 2, False) and repr(result) == "(0, 2, False)" and isinstance(result, kvkeep.Appended)
    assert (result.copies, result.wanted_copies, len(ns.sessions.get("a").replicas)) == (1, 1, 1)
    assert pickle.loads(pickle.dumps(result)).copies == 1


def test_a_side_request_keeps_the_conversation_and_the_next_turn_picks_it_up(own, tmp_path):
    ns = open_namespace(own)
    chat = text(1, 900)
    title = text(2, 40)
    say(ns, chat)
    branch = say(ns, title).branch
    assert stored(ns) == [title, chat] and ns.sessions.restore(branch).usable_blocks == 900 // TOKENS
    ctl(own, "session", "export", branch, tmp_path / "file")
    ctl(own, "session", "import", tmp_path / "file", "--id", "copy")
    assert stored(ns, "copy") == [chat]

    chat += text(3, 50)
    assert say(ns, chat).dropped == []
    assert stored(ns) == [chat, title] and ns.sessions.keys("bob") == keys_of(chat)
    for _ in range(3):
        say(ns, title)
        say(ns, chat)
    assert stored(ns) == [chat, title]


@pytest.mark.parametrize("at", [0, 15, 16, 17, 35])
def test_a_conversation_can_diverge_at_any_token(ns, at):
    first = text(1, 36)
    second = first[:at] + text(2, 3)
    say(ns, first)
    say(ns, second)
    assert stored(ns) == [second, first] and ns.sessions.keys("bob") == keys_of(second)


def test_equal_token_ids_with_other_blocks_are_another_conversation(ns):
    ids = text(1, 40)
    say(ns, ids, salt="one image")
    branch = say(ns, ids, salt="another image").branch
    assert (ns.sessions.keys(branch), ns.sessions.keys("bob")) == (
        keys_of(ids, "one image"),
        keys_of(ids, "another image"),
    )


def test_a_replacement_and_a_cached_session_keep_no_branch(ns):
    first = text(1, 100)
    second = text(2, 50)
    say(ns, first)
    for replacement in (first[:70], second):
        assert say(ns, replacement, replace=True).branch is None and stored(ns) == [replacement]
    for ids in (first, second):
        say(ns, ids, "cached", durability=None)
    assert stored(ns, "cached") == [second]


def test_side_requests_never_push_the_conversation_out(ns):
    system = text(0, 20)
    history = []
    dropped = []
    for turn in range(12):
        # The template drops the reasoning of earlier turns, which is longer than the whole conversation.
        question = text(f"q{turn}", 8)
        answer = text(f"a{turn}", 8)
        last = system + history + question + text(f"r{turn}", 400 if turn < 11 else 5) + answer
        dropped += say(ns, last).dropped
        history += question + answer
    for side in range(20):
        dropped += say(ns, system + text(f"title {side}", 30)).dropped
    kept = stored(ns)
    assert last in kept and len(kept) == 1 + MAX_BRANCHES and len(dropped) == 12 + 20 - len(kept)


def test_the_bound_drops_short_branches_and_spares_pinned_ones(ns):
    chat = text(1, 500)
    note = text(2, 3)
    say(ns, chat)
    say(ns, note)
    ns.sessions.pin(say(ns, text(3, 30)).branch)
    dropped = [branch for side in range(4, 24) for branch in say(ns, text(side, 30)).dropped]
    kept = stored(ns)
    assert kept[-2:] == [note, chat] and len(kept) == 2 + MAX_BRANCHES
    assert [branch.tokens for branch in dropped] == [30] * (23 - len(kept))


def test_the_pin_stays_with_the_session_and_a_branch_has_its_attributes(ns):
    ns.sessions.open("bob", durability="durable", attributes={"user": "u1"}, priority=2)
    ns.sessions.pin("bob")
    say(ns, text(1, 50))
    session = say(ns, text(2, 50)).session
    (branch,) = ns.sessions.branches("bob")
    assert (session.pinned, session.attributes, session.state) == ("dram", {"user": "u1"}, "open")
    assert (branch.pinned, branch.attributes, branch.state) == (None, {"user": "u1"}, "closed")


@pytest.mark.parametrize("steps", [1, 2, 3])
def test_a_client_that_crashes_between_two_steps_loses_nothing(ns, steps):
    chat = text(1, 100)
    title = text(2, 20)
    s = ns.sessions
    branch = branch_id("bob")
    say(ns, chat)
    for step in [lambda: s.fork("bob", branch), lambda: s.truncate("bob", 0), lambda: s.close(branch)][:steps]:
        step()
    say(ns, title)
    assert stored(ns)[0] == title and chat in stored(ns)
    for turn in range(5):
        chat += text(turn + 3, 10)
        say(ns, chat)
    assert stored(ns)[0] == chat and title in stored(ns) and len(stored(ns)) <= 4


def test_a_turn_survives_a_truncation_whose_fork_came_before_it(ns):
    chat = text(1, 100)
    say(ns, chat[:50])
    ns.sessions.fork("bob", branch_id("bob"))
    say(ns, chat)
    ns.sessions.truncate("bob", 0)
    assert chat in stored(ns)


def test_engines_that_write_one_session_at_once_lose_nothing(server):
    def write(number, session):
        ns = engines[number]
        chat = text(0, 20)
        for turn in range(4):
            chat = chat + text(f"{session} {number} {turn}", 12)
            eventually(lambda chat=chat: try_to_say(ns, chat, session))
        return chat

    def try_to_say(ns, chat, session):
        try:
            return say(ns, chat, session)
        except kvkeep.Error as e:
            assert e.kind == "throttled", e

    engines = [open_namespace(server, "shared") for _ in range(3)]
    put(engines[0], keys_of(text(0, 20)))
    with ThreadPoolExecutor(len(engines)) as pool:
        for session in map(str, range(4)):
            chats = list(pool.map(write, range(len(engines)), [session] * len(engines)))
            kept = stored(engines[0], session)
            assert all(any(ids[: len(chat)] == chat for ids in kept) for chat in chats)


def test_blocks_that_the_server_lacks_do_not_keep_the_token_ids_out(ns):
    ids = text(1, 70)
    put(ns, keys_of(ids)[:1])
    saved = ns.sessions.save("bob", ids, keys_of(ids), durability="durable")
    assert (saved.session.blocks, saved.missing_blocks, stored(ns)) == (1, 3, [ids])
    assert (say(ns, ids).session.blocks, stored(ns)) == (4, [ids])
    with pytest.raises(kvkeep.Error, match="token ids of all its blocks"):
        ns.sessions.save("bob", ids[:20], keys_of(ids))


@pytest.mark.parametrize("with_token_ids", [True, False])
def test_a_session_of_whole_blocks_continues_or_is_kept(ns, with_token_ids):
    ids = text(1, 75)
    s = ns.sessions
    for session in ("continued", "left"):
        s.open(session, durability="durable")
        s.append(session, put(ns, keys_of(ids[:32])), from_block=0, token_ids=ids[:32] if with_token_ids else [])
    assert say(ns, ids, "continued").branch is None and stored(ns, "continued") == [ids]
    assert s.keys(say(ns, [7], "left").branch) == keys_of(ids[:32])


def test_new_weights_keep_the_token_ids_of_every_conversation(own):
    ns = open_namespace(own)
    chat = text(1, 100)
    title = text(2, 20)
    for session in ("continued", "left"):
        say(ns, chat[:70], session)
    assert ns.update_weights("new")
    ns = open_namespace(own, weights="new")
    assert say(ns, chat, "continued").branch is None and stored(ns, "continued") == [chat]
    say(ns, title, "left")
    assert stored(ns, "left") == [title, chat[:70]]
    say(ns, chat, "left")
    assert stored(ns, "left") == [chat, title] and ns.sessions.restore("left").usable_blocks == 6


@pytest.mark.parametrize("stem", ["bob", "x" * 227, "x" * 228, "x" * 255, "€" * 85])
def test_deleting_a_session_deletes_its_branches_and_no_other_session(ns, stem):
    for session in (stem + "1", stem + "2"):
        say(ns, text(1, 20), session)
        branch = say(ns, text(2, 20), session).branch
        say(ns, text(3, 20), branch)
    ns.sessions.fork(stem + "1", stem[:50] + "1~branch-mine")
    assert len(ns.sessions.list()) == 7 and ns.sessions.delete(stem + "1")
    others = {stem + "2", branch, ns.sessions.branches(branch)[0].id, stem[:50] + "1~branch-mine"}
    assert {each.id for each in ns.sessions.list()} == others


def test_branches_have_the_time_to_live_of_their_session_and_end_with_it(ns):
    ns.sessions.open("bob", durability="durable", ttl=600)
    say(ns, text(1, 20))
    branch = say(ns, text(2, 20)).branch
    ns.sessions.open("bob", ttl=9000)
    assert (ns.sessions.get(branch).ttl, ns.sessions.get(branch).state) == (9000, "closed")
    ns.sessions.open("bob", ttl=3)
    ns.sessions.open(branch, ttl=9000)
    eventually(lambda: ns.sessions.list() == [])


def test_a_private_session_keeps_its_branches_under_its_key(monkeypatch, tmp_path, request):
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text("ab" * 32)
    monkeypatch.setenv("KVKEEP_KEY_FILE", str(tmp_path / "key"))
    server = Server()
    request.addfinalizer(server.close)
    shared = open_namespace(server)
    ns = open_namespace(server, shared.sessions.open_private("bob", durability="durable")[0])
    say(ns, text(1, 20))
    say(ns, text(2, 20))
    assert stored(ns) == [text(2, 20), text(1, 20)] and ns.sessions.delete("bob")
    eventually(lambda: shared.sessions.list(all_namespaces=True) == [])


@pytest.mark.parametrize("is_lost", [False, True], ids=["in the cluster", "only in the archive"])
def test_the_archive_has_the_branches_and_deletes_them_with_their_session(monkeypatch, tmp_path, request, is_lost):
    def archived():
        return sorted(each["tokens"] for each in ctl(server, "archive", "list")["archived_sessions"])

    (tmp_path / "kvkeep.toml").write_text(f'[archive]\nurl = "{tmp_path}/archive"\ndelay_ms = 100\n')
    monkeypatch.setenv("KVKEEP_CONFIG", str(tmp_path / "kvkeep.toml"))
    server = Server()
    request.addfinalizer(server.close)
    ns = open_namespace(server)
    chat = text(1, 70)
    say(ns, chat, "ada")
    say(ns, chat + [1])
    branches = {"ada": say(ns, text(2, 5), "ada").branch, "bob": say(ns, text(2, 6)).branch}
    eventually(lambda: archived() == [5, 6, 70, 71])
    if is_lost:
        server.kill()
        shutil.rmtree(server.folder / "data")
        shutil.rmtree(server.memory)
        server.start()
        ns = open_namespace(server)
    assert ns.sessions.delete("bob")
    folders = lambda: {path.parent for path in archived_files(tmp_path)}
    eventually(lambda: archived() == [5, 70] and len(folders()) == 2)
    assert ns.sessions.restore(branches["ada"]).usable_blocks == 4 and stored(ns, branches["ada"]) == [chat]
    with pytest.raises(kvkeep.Error, match="does not exist"):
        ns.sessions.restore(branches["bob"])


def start_with(settings, monkeypatch, tmp_path, request):
    (tmp_path / "kvkeep.toml").write_text(settings)
    monkeypatch.setenv("KVKEEP_CONFIG", str(tmp_path / "kvkeep.toml"))
    server = Server()
    request.addfinalizer(server.close)
    return server


def archived_files(folder):
    """Unlike `Path.glob`, this does not fail if the server deletes a folder meanwhile."""
    return [folder / name for name in glob.glob("archive/v1/*/sessions/*/*", root_dir=folder)]


def archived_tokens(server):
    return sorted(each["tokens"] for each in ctl(server, "archive", "list")["archived_sessions"])


def test_the_archive_keeps_a_conversation_that_moves_between_session_and_branch(monkeypatch, tmp_path, request):
    def watch_until(expected):
        def has_settled():
            found = archived_tokens(server)
            assert max(found) >= 900, found
            return found == expected

        eventually(has_settled)

    server = start_with(f'[archive]\nurl = "{tmp_path}/archive"\ndelay_ms = 1500\n', monkeypatch, tmp_path, request)
    ns = open_namespace(server)
    chat = text(1, 900)
    say(ns, chat)
    eventually(lambda: archived_tokens(server) == [900])
    branch = say(ns, text(2, 40)).branch
    # A branch that keeps changing is not due, unlike its session.
    for turn in range(600):
        ns.sessions.open(branch, priority=turn + 1)
        ns.sessions.close(branch)
        found = archived_tokens(server)
        assert 900 in found, found
        if 40 in found:
            break
        time.sleep(0.05)
    watch_until([40, 900])
    chat += text(3, 50)
    say(ns, chat)
    assert stored(ns) == [chat, text(2, 40)]
    watch_until([40, 950])
    eventually(lambda: len(ns.sessions.list()) == 2)

    say(ns, text(4, 30))
    watch_until([30, 40, 950])
    say(ns, chat + [1])
    assert ns.sessions.delete("bob") and ns.sessions.list() == []
    eventually(lambda: not archived_files(tmp_path))


def test_an_id_that_only_looks_like_that_of_a_branch_is_an_ordinary_session(ns):
    others = {"eve~branch-202612260001", "eve~branch-20261226000100000001"}
    for session in others:
        say(ns, text(1, 20), session)
        ns.sessions.close(session)
    say(ns, text(1, 40), "eve")
    assert ns.sessions.branches("eve") == [] and ns.sessions.delete("eve")
    assert {each.id for each in ns.sessions.list()} == others


def test_appends_that_catch_up_with_a_branch_delete_it(ns):
    chat = text(1, 100)
    say(ns, chat)
    say(ns, text(2, 20))
    say(ns, chat[:32], replace=True)
    say(ns, chat[:50])
    assert stored(ns) == [chat[:50], chat]
    say(ns, chat + [1])
    assert stored(ns) == [chat + [1]]


def test_an_export_names_the_branches_that_it_leaves_out(own, tmp_path):
    ns = open_namespace(own)
    say(ns, text(1, 100))
    branch = say(ns, text(2, 20)).branch
    exported = ctl(own, "session", "export", "bob", tmp_path / "file")
    assert (exported["tokens"], exported["branches"]) == (20, [{"session_id": branch, "blocks": 6, "tokens": 100}])


def test_an_import_over_a_live_session_keeps_its_properties(own, tmp_path):
    ns = open_namespace(own)
    ns.sessions.open("bob", durability="durable", ttl=600, priority=1, attributes={"user": "u1"})
    ns.sessions.pin("bob")
    say(ns, text(1, 100))
    ns.sessions.close("bob")
    ctl(own, "session", "export", "bob", tmp_path / "file")
    ns.sessions.open("bob", ttl=86400, priority=2, attributes={"user": "u2"})
    ns.sessions.unpin("bob")
    ctl(own, "session", "import", tmp_path / "file")
    s = ns.sessions.get("bob")
    assert (s.ttl, s.priority, s.attributes, s.pinned, s.state) == (86400, 2, {"user": "u2"}, None, "open")


@pytest.mark.parametrize("has_archive", [False, True])
def test_a_failed_import_deletes_only_what_it_has_created(own, monkeypatch, tmp_path, request, has_archive):
    ns = open_namespace(own)
    chat = text(1, 100)
    say(ns, chat)
    branch = say(ns, text(2, 64)).branch
    ns.sessions.pin("bob")
    for name, session in {"branch": branch, "session": "bob"}.items():
        ctl(own, "session", "export", session, tmp_path / name)
    archive = f'[archive]\nurl = "{tmp_path}/archive"\ndelay_ms = 100\n' * has_archive
    there = start_with(f"[limits]\nmax_pinned_blocks = 1\n{archive}", monkeypatch, tmp_path, request)
    ctl(there, "session", "import", tmp_path / "branch", "--register")
    eventually(lambda: not has_archive or archived_tokens(there) == [100])
    assert ctl(there, "session", "import", tmp_path / "session", code=1)["kind"] == "too_large"
    ns = open_namespace(there)
    assert [each.id for each in ns.sessions.list()] == [branch] and stored(ns, branch) == [chat]
    assert not has_archive or archived_tokens(there) == [100]


def test_the_history_makes_a_session_whole_after_a_lost_disk(own):
    ns = open_namespace(own)
    chat = text(1, 100)
    say(ns, text(2, 20))
    say(ns, chat)
    own.kill()
    shutil.rmtree(own.folder / "data/nvme")
    shutil.rmtree(own.memory)
    own.start("--forget-lost-blocks")
    ns = open_namespace(own)
    ctl(own, "fsck", code=4)
    assert say(ns, chat + [1]).branch is None and stored(ns) == [chat + [1]]
    ctl(own, "fsck")


@pytest.mark.parametrize("is_put_again", [False, True])
def test_a_save_heals_a_session_that_has_lost_a_block(own, is_put_again):
    ns = open_namespace(own)
    chat = text(1, 100)
    say(ns, chat[:70])
    keys = put(ns, keys_of(chat))
    ns.remove(keys[2:3])
    ctl(own, "fsck", code=4)
    saved = say(ns, chat) if is_put_again else ns.sessions.save("bob", chat, keys)
    assert (saved.session.blocks, saved.appended.copies, stored(ns)) == (6 if is_put_again else 2, 1, [chat])
    ctl(own, "fsck")


def test_a_save_succeeds_if_the_archive_keeps_a_branch_from_being_dropped(monkeypatch, tmp_path, request):
    server = start_with(f'[archive]\nurl = "{tmp_path}/archive"\ndelay_ms = 100\n', monkeypatch, tmp_path, request)
    ns = open_namespace(server)
    short = text(1, 16)
    for ids in (short, *(text(side, 40) for side in range(2, 2 + MAX_BRANCHES))):
        say(ns, ids)
    eventually(lambda: archived_tokens(server) == [16] + [40] * MAX_BRANCHES)
    ns.remove(keys_of(short))
    assert say(ns, text(0, 40)).session.tokens == 40
