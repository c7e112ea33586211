"""Branches share their history, and deletions free their space without leaving a trace."""

import itertools
import random
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from databases import Sqlite
from inputs import user
from plain_api import serving, texts_of
from programs import eventually
from regenerating import chat
from testbed import seed_or, seeds

TABLES = ["threads", "items", "responses", "thread_branches", "thread_gaps", "freed_texts"]


@pytest.fixture
def database(new_database):
    return new_database()


@pytest.fixture
def api(engine, database):
    with serving(engine, database) as api:
        yield api


def assert_empty(database):
    assert {table: database.count(table) for table in TABLES} == dict.fromkeys(TABLES, 0)
    assert not any(b"".join(database.texts()))


def marks(data):
    return {mark.decode() for mark in re.findall(rb"<mark \w+>", data)}


@pytest.mark.parametrize("resends", [False, True])
def test_a_regenerated_answer_adds_only_its_own_turn(api, database, resends):
    *_, last = chat(api, 30, resends, user="ada")
    assert database.count("items") == 2 * 33
    history = api.listed(f"responses/{last['id']}/input_items", limit=7)
    assert [text.split(":")[0] for text in texts_of(history)[::2]] == [f"Question {n}" for n in range(1, 31)]
    thread = api.call("users/ada/conversations")["data"][0]["id"]
    exported = [line["item"] for line in api.export("ada") if line.get("conversation_id") == thread]
    assert exported == history + last["output"]
    assert api.delete("users/ada")["conversations"] == 4
    assert_empty(database)


def test_an_equal_history_does_not_give_a_thread_to_another_user(api):
    first = api.ask("hello", safety_identifier="team", user="ada")
    api.ask("more", first)
    other = api.ask([*user("hello"), *first["output"], *user("other")], safety_identifier="team", user="bob")
    assert api.delete("users/ada")["conversations"] == 1
    assert api.call(f"responses/{other['id']}") == other


def test_a_branch_outlasts_the_expiry_of_its_ancestors(api, database):
    first, *_, last = chat(api, 21, resends=False)
    history = api.listed(f"responses/{last['id']}/input_items")
    database.query("UPDATE threads SET expires_at = 1 WHERE id < (SELECT max(id) FROM threads)")
    api.ask([{"id": item["id"]} for item in history], store=False)
    eventually(lambda: database.count("items") == 2 * 21, every=0.2)
    assert api.status(f"responses/{first['id']}") == 404
    assert api.listed(f"responses/{last['id']}/input_items") == history


def test_reasoning_that_no_branch_has_inherited_goes_with_its_thread(api, engine, database):
    engine.say({"reasoning": "<mark thought>"}, "a")
    first = api.ask("1")
    trunk = api.ask("2", first)
    middle = api.ask("3", first)
    end = api.ask("4", middle)
    kept = api.ask([*user("1"), first["output"][1], *user("3"), *middle["output"], *user("5")])
    assert database.count("items") == 11
    for response in (first, trunk, middle, end):
        assert marks(b"".join(database.texts()))
        api.delete(f"responses/{response['id']}")
    assert not marks(b"".join(database.texts()))
    assert texts_of(api.listed(f"responses/{kept['id']}/input_items")) == ["1", "a", "3", "re: 3", "5"]


@pytest.mark.parametrize("seed", seeds(1))
def test_exactly_the_items_of_the_remaining_histories_are_stored_once(api, engine, database, seed):
    rng = random.Random(f"{seed} {database.kind}")
    talk = api.conversation(user="ada")
    histories = {talk: []}
    within = {talk}
    ids = {}

    def listed(name):
        if name == talk:
            return api.listed(f"conversations/{talk}/items")
        return api.listed(f"responses/{name}/input_items", "desc", 5)[::-1] + api.call(f"responses/{name}")["output"]

    for step in range(120):
        name = rng.choice([talk, *list(histories)[-rng.choice([2, 5, 1000]) :]])
        if rng.random() < 0.6 or not histories[name]:
            text = f"<mark {step}>"
            response = api.ask(text, conversation=talk) if name == talk else api.ask(text, {"id": name})
            seen = [part for _, content in engine.prompt() for part in content.split("\n\n")]
            assert seen == [*histories[name], text]
            histories[response["id"]] = [*seen, f"re: {text}"]
            ids |= {item["content"][0]["text"]: item["id"] for item in listed(response["id"])[-2:]}
            if name == talk:
                histories[talk] = histories[response["id"]]
                within.add(response["id"])
        elif name == talk:
            gone = rng.choice(histories[talk])
            api.delete(f"conversations/{talk}/items/{ids[gone]}")
            histories |= {each: [text for text in histories[each] if text != gone] for each in within}
        else:
            api.delete(f"responses/{name}")
            within.discard(name)
            del histories[name]

    for step, name in enumerate(rng.sample(list(histories), len(histories))):
        alive = set().union(*histories.values())
        assert step % 8 or database.count("items") == len(alive)
        text = rng.choice(list(ids))
        quote = {"input": [{"id": ids[text]}, *user("?")], "store": False}
        assert api.status("responses", quote) == (200 if text in alive else 404)
        if name in histories:
            assert texts_of(listed(name)) == histories[name]
            api.delete(f"conversations/{talk}" if name == talk else f"responses/{name}")
            for each in within if name == talk else [name]:
                histories.pop(each, None)
    api.delete("users/ada")
    assert_empty(database)


def test_branches_can_be_made_and_deleted_at_the_same_time(api, database):
    root = api.ask("root")

    def wander(response):
        for turn in range(4):
            dropped, kept = (api.ask(f"{turn}", response) for _ in range(2))
            for each in (dropped, response):
                api.delete(f"responses/{each['id']}")
            response = kept
        assert texts_of(api.listed(f"responses/{kept['id']}/input_items"))[::2] == ["root", "start", *"0123"]
        api.delete(f"responses/{kept['id']}")

    starts = [api.ask("start", root) for _ in range(6)]
    api.delete(f"responses/{root['id']}")
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(wander, starts))
    assert_empty(database)


def test_the_space_of_deleted_texts_is_used_for_texts_of_any_size(api, database):
    rng = random.Random(seed_or(1))
    empty = database.size()
    total = 400_000
    for size in (1000, 3000, 7000, 40_000, 150_000, total):
        talk = api.conversation(items=user(*(rng.randbytes(size // 2).hex() for _ in range(total // size))))
        api.delete(f"conversations/{talk}")
        if database.kind == "postgres":
            assert database.count("texts") == 0
    for size in range(total // 2, total, total // 8):
        api.delete(f"files/{api.upload(rng.randbytes(size // 2).hex())}")
    assert sum(map(len, database.texts())) <= 4096
    # When PostgreSQL reuses the space of deleted rows is up to its vacuum.
    if database.kind == "sqlite":
        assert database.size() - empty < 2 * total
        assert database.backup().size() - empty < total / 10


@pytest.mark.parametrize("seed", seeds(1))
def test_erasures_leave_one_copy_of_the_other_texts_in_sqlite_and_none_of_their_own(engine, tmp_path, seed):
    """All words differ, so a copy shows as soon as it is made, and not only if it outlasts the erasure of its text."""
    database = Sqlite(tmp_path)
    rng = random.Random(seed)
    numbers = itertools.count()
    words = {str(name): set() for name in range(4)}
    with serving(engine, database) as api:
        for number in range(80):
            name = rng.choice(list(words))
            lengths = rng.choices([1, 3, 8, 20, 40, 70, 110], k=rng.randint(1, 8)) + [30_000] * (number == 50)
            texts = [[f"<mark {next(numbers):032}>" for _ in range(length)] for length in lengths]
            api.conversation(items=user(*map("".join, texts)), user=name)
            words[name].update(*texts)
        for name in list(words):
            assert marks(str(api.export(name)).encode()) == words.pop(name)
            api.delete(f"users/{name}")
            found = Counter(re.findall(rb"<mark \w+>", database.everything()))
            assert not [word for word, count in found.items() if count > 1]
            assert not set(map(bytes.decode, found)).difference(*words.values())
            assert database.query("PRAGMA integrity_check") == ["ok"]


@pytest.mark.parametrize(
    ("lengths", "deleted"),
    [
        ([4900, 500, 5900, 50, 6400, 1500, 900, 5900, 2500, 1500], [0, 2]),
        ([4900, 4400, 50, 4400, 4900, 200, 50, 1500, 6400, 200, 1500, 5900, 4400, 50, 5900], [11, 1, 3, 14, 4, 0]),
        (
            [50, 1500, 900, 4900, 6400, 4900, 4400, 4400, 4400, 900, 5900, 500, 5900, 5900, 6400, 5400],
            [4, 6, 8, 15, 12, 10],
        ),
    ],
)
def test_deleting_rows_leaves_no_copy_of_their_neighbours_in_sqlite(engine, tmp_path, lengths, deleted):
    """In these rare layouts SQLite rebuilds a page, and version 3.40 leaves a row in its unused part."""
    database = Sqlite(tmp_path)
    with serving(engine, database) as api:
        talk = api.conversation(items=user(*(f"<mark {n}>".ljust(length) for n, length in enumerate(lengths))))
        items = dict(enumerate(api.listed(f"conversations/{talk}/items")))
        for number in deleted:
            api.delete(f"conversations/{talk}/items/{items.pop(number)['id']}")
        api.delete("users/nobody")
        assert sorted(map(int, re.findall(rb"<mark (\d+)>", database.everything()))) == list(items)
        assert api.listed(f"conversations/{talk}/items") == list(items.values())
