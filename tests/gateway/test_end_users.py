"""Lists, exports and erasures of end users."""

import base64
import json
import random
import re
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import openai
import pytest
from databases import Sqlite
from inputs import about, user
from llama_stack import Stack, text
from programs import DIRECT, Gateway, eventually, http
from scripted_connector import connect, save, stored
from scripted_engine import CRASH, WAIT
from sent_hints import hints_of
from test_responses import ask
from test_safety import CHAT
from testbed import seed_or
from tiny_models import write_model
from turns import say

ADA = "private/ada é@example.org"


def test_all_that_a_user_has_is_exported_and_erased(api, database_gateway, engine, server, database):
    url = f"{database_gateway.url}/users/{quote(ADA, safe='')}"
    metadata = {"topic": "private"}
    api.files.create(file=("private", b"private upload"), purpose="assistants", extra_body={"user": ADA})
    own, common = (api.files.create(file=data, purpose="user_data").id for data in (b"private file", b"common"))
    conversation = api.conversations.create(items=user(*(f"private {n}" for n in range(20))), metadata=metadata).id
    first = say(
        api, conversation, about("private", file_id=own), user=ADA, safety_identifier="private 7", metadata=metadata
    )
    say(api, conversation, about("private", file_id=common), user=ADA, instructions="private")
    ask(api, "private branch", previous_response_id=first.id)
    ask(api, [{"id": first.output[0].id}, *user("private quote")])
    api.chat.completions.create(**CHAT, user=ADA, prompt_cache_key="private")
    engine.say(CRASH)
    with pytest.raises(openai.InternalServerError):
        ask(api, "private failure", safety_identifier=ADA)
    of_bob = ask(api, [*user("hi"), *about("?", file_id=common)], user="bob")

    assert {each["id"] for each in database.user("list")} >= {ADA, "private 7", "bob"}
    listed = http(f"{url}/conversations?order=asc")[1]["data"]
    assert [each["object"] for each in listed] == ["conversation", "thread", "thread"]
    assert listed == database.user("list", ADA)
    assert http(f"{url}/conversations?after={listed[1]['id']}")[1]["data"] == listed[:1]
    with DIRECT.open(f"{url}/export") as reply:
        lines = list(map(json.loads, reply))
    assert lines == database.user("export", ADA)
    items = http(f"{database_gateway.url}/conversations/{conversation}/items?order=asc&limit=100")[1]["data"]
    assert [line["item"] for line in lines if line.get("conversation_id") == conversation] == items
    assert sum(line["object"] == "response" for line in lines) == 4
    assert [base64.b64decode(line["file_data"]) for line in lines[-2:]] == [b"private upload", b"private file"]

    with connect(server, type(database).__name__) as namespace:
        for request in engine.requests:
            save(namespace, hints_of(request))
        assert b"private" in database.everything()
        reply = http(url, method="DELETE")[1]
        assert (reply["conversations"], reply["files"], b"private" in database.everything()) == (3, 2, False)
        eventually(lambda: list(stored(namespace)) == [hints_of(engine.requests[-1]).session], 120)
    eventually(lambda: http(url)[1]["pending_deletions"] == 0, 120)
    assert database.user("show", ADA)[0]["erasure"] == reply["erasure"]
    assert (api.responses.retrieve(of_bob.id), api.files.content(common).read()) == (of_bob, b"common")


def test_an_erasure_finds_the_kv_cache_of_requests_that_store_no_messages(database_gateway, engine, server, database):
    api = database_gateway.client(_strict_response_validation=False)
    api.chat.completions.create(**CHAT, user="fay")
    api.responses.compact(model=CHAT["model"], input=user("one", "two"), extra_body={"user": "fay"})
    eventually(lambda: len(engine.requests) == 3)
    with connect(server, f"fay-{type(database).__name__}") as namespace:
        for hints in map(hints_of, engine.requests):
            assert hints.session and hints.store
            save(namespace, hints)
        assert stored(namespace)
        database.user("erase", "fay")
        eventually(lambda: not stored(namespace), 120)


@pytest.mark.parametrize("is_resent", [False, True])
def test_a_running_turn_does_not_outlast_the_erasure(api, engine, database, is_resent):
    history = [*user("running"), *ask(api, "running", user="eve").output] if is_resent else []
    engine.say(WAIT, "late")
    with ThreadPoolExecutor(1) as pool:
        turn = pool.submit(ask, api, history + user("running"), user="eve")
        assert engine.waiting.wait(60)
        database.user("erase", "eve")
        engine.proceed.set()
        assert turn.exception().code == "user_not_found"
    assert b"running" not in database.everything()


def test_erasures_are_applied_again_to_a_backup_and_spare_what_came_later(api, database, tmp_path):
    ask(api, "forgotten", user="cy")
    backup = database.backup()
    database.user("erase", "cy")
    later = ask(api, "returned", user="cy")
    (tmp_path / "erasures").write_text(database.run("user", "erasures"))
    assert b"forgotten" in backup.everything()
    for each in (backup, database):
        each.user("erase-again", tmp_path / "erasures")
        assert b"forgotten" not in each.everything()
    assert api.responses.retrieve(later.id) == later


def test_no_page_of_sqlite_keeps_a_copy_of_an_erased_text(engine, tmp_path):
    """Older versions of SQLite leave about one of 3,000 rows in the unused part of a page."""
    database = Sqlite(tmp_path)
    rng = random.Random(seed_or(1))
    users = range(6)
    with Gateway(engine.url, f"unix:{tmp_path}/nothing", *database.flags) as gateway:
        for number in range(100):
            name = rng.choice(users)
            items = user(*(f"{number} {n} " + f"<user {name}>" * rng.randint(5, 200) for n in range(2)))
            assert http(f"{gateway.url}/conversations", {"items": items, "user": str(name)})[0] == 200
        size = sum(map(len, database.texts()))
        for name in users:
            http(f"{gateway.url}/users/{name}", method="DELETE")
            assert set(map(int, re.findall(rb"<user (\d)>", database.everything()))) == set(users[name + 1 :])
        http(f"{gateway.url}/conversations", {"items": items})
        assert sum(map(len, database.texts())) < size / 10


def test_after_an_erasure_no_prompt_of_the_user_gives_a_hit(tmp_path):
    (tmp_path / "kvkeep.toml").write_text("[archive]\ndelay_ms = 0\n")
    archive = ("--config", tmp_path / "kvkeep.toml", "--archive", tmp_path / "archive")
    model = write_model(tmp_path / "m.gguf", "plain")
    flags = (*Sqlite(tmp_path).flags, "--persistent")
    with Stack(model, gateway_flags=flags, server_flags=archive) as stack:
        client = stack.gateway.client()
        options = {"max_output_tokens": 4, "temperature": 0, "truncation": "auto"}

        def await_sessions(count):
            for command, field in (("session", "sessions"), ("archive", "archived_sessions")):
                eventually(lambda c=command, f=field: len(stack.server.ctl(c, "list")[f]) == count, 120, every=0.3)

        stack.wait_for_log("the KV cache is in namespace")
        history = []
        questions = [text(seed, 800) for seed in range(4)]
        # The third turn cuts off the first.
        for question in questions[:3]:
            history += user(question)
            history += client.responses.create(input=history, user="ada", **options).output
        client.responses.create(input=questions[3], user="bob", **options)
        stack.stop_gateway()
        stack.gateway.start()
        await_sessions(2)
        client.delete("/users/ada", cast_to=object)
        await_sessions(1)
        stack.server.ctl("fsck", "--collect-garbage")
        stack.restart_engine()
        stack.wait_for_log("the KV cache is in namespace")
        replies = [client.responses.create(input=question, store=False, **options) for question in questions]
        assert [reply.usage.input_tokens_details.cached_tokens > 32 for reply in replies] == [False, False, False, True]
