"""Conversations in SQLite and PostgreSQL."""

import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import openai
import pytest
import test_responses
from databases import PASSWORD, Postgres
from inputs import user
from programs import Gateway, Server, eventually, http
from scripted_connector import connect, save, stored
from scripted_engine import WAIT, call
from sent_hints import hints_of
from test_responses import TOOLS, ask
from test_safety import CHAT, token
from testbed.process import StartError
from turns import say, texts


def session(engine):
    return hints_of(engine.requests[-1]).session


def refusal(engine, *flags, **environment):
    with pytest.raises(StartError) as error, Gateway(engine.url, "unix:/nothing", *flags, environment=environment):
        pass
    return str(error.value).partition("has ended")[2]


@pytest.mark.parametrize(
    "guarantee",
    [
        test_responses.test_a_response_continues_by_its_id_and_instructions_apply_to_one_turn,
        test_responses.test_branches_see_only_their_own_history_even_if_they_begin_at_the_same_moment,
        test_responses.test_a_stream_adds_up_to_the_stored_response,
        test_responses.test_tool_calls_and_their_results_reach_the_engine_as_one_step,
        test_responses.test_an_answer_that_was_cut_off_is_stored_and_does_not_break_the_next_turn,
        test_responses.test_a_history_beyond_the_context_is_refused_or_cut_at_the_same_turn_for_a_while,
        test_responses.test_a_long_run_of_an_agent_is_cut_between_its_steps_and_keeps_its_task,
    ],
)
def test_a_database_keeps_the_guarantees_of_sessions(api, engine, guarantee):
    guarantee(api, engine)


@pytest.mark.parametrize("style", ["items", "references", "text", "mixed"])
def test_a_resent_history_has_one_copy_and_one_session(api, engine, database, style):
    history = []
    previous = None
    before = database.count("items")
    for turn in range(6):
        history += user(f"{style} {turn}'; -- \0 é")
        engine.say({"reasoning": "hm"}, f"answer {turn}")
        is_by_id = style == "mixed" and turn % 2
        response = ask(api, history[-1:], previous_response_id=previous) if is_by_id else ask(api, history)
        assert len(engine.prompt()) == 2 * turn + 1
        previous = response.id
        history += {
            "references": [{"type": "item_reference", "id": item.id} for item in response.output],
            "text": [{"role": "assistant", "content": response.output_text}],
        }.get(style, response.output)
    assert len({hints_of(request).session for request in engine.requests}) == 1
    assert database.count("items") - before == 18
    # Reasoning that the client has dropped stays out of its history.
    assert len(list(api.responses.input_items.list(previous))) == (11 if style == "text" else 16)
    assert ("reasoning" in engine.requests[-1]["messages"][1]) == (style != "text")


def test_later_prompts_contain_what_was_added_during_the_first_turn(api, engine):
    conversation = api.conversations.create().id
    engine.say(WAIT, "slow")
    with ThreadPoolExecutor(1) as pool:
        turn = pool.submit(say, api, conversation, "one")
        assert engine.waiting.wait(30)
        api.conversations.items.create(conversation, items=user("meanwhile"))
        engine.proceed.set()
        turn.result()
    say(api, conversation, "two")
    assert [text for _, text in engine.prompt()] == ["meanwhile", "one", "slow", "two"]


def test_equal_histories_can_be_continued_and_deleted_at_the_same_time(api, database):
    def chat(number):
        first = ask(api, "the same start")
        history = [*user("the same start"), *first.output, *user(f"own {number}")]
        second = ask(api, history)
        api.responses.delete(first.id)
        listed = [item.content[0].text for item in api.responses.input_items.list(second.id, order="asc")]
        assert listed == ["the same start", "re: the same start", f"own {number}"]
        api.responses.delete(second.id)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(chat, range(24)))
    assert not [text for text in database.texts() if b"the same start" in text]


@pytest.mark.parametrize("style", ["conversation", "previous", "resent"])
def test_a_turn_sends_only_what_fits_and_each_cut_begins_a_session(api, engine, style):
    engine.context = 1500
    history = [{"role": "system", "content": "rule"}]
    sessions = {}
    options = {"conversation": api.conversations.create().id} if style == "conversation" else {}
    for turn in range(30):
        history += user(f"{turn:<100}")
        response = ask(api, history, truncation="auto", **options)
        history = history + response.output if style == "resent" else []
        options |= {"previous_response_id": response.id} if style == "previous" else {}
        rule, *rest = engine.prompt()
        numbers = [int(text) for _, text in rest[::2]]
        assert (rule, numbers) == (("system", "rule"), list(range(numbers[0], turn + 1)))
        assert sessions.setdefault(numbers[0], session(engine)) == session(engine)
    assert len(engine.requests) == 30 + len(sessions) - 1
    assert len(set(sessions.values())) == len(sessions) > 3


def test_a_conversation_grows_beyond_what_a_turn_may_read(engine, server, database):
    with Gateway(engine.url, server.endpoint, *database.flags, "--max-history-bytes", "4KiB") as gateway:
        client = gateway.client()
        items = [{"role": "system", "content": "rule"}, *user(*(f"{n:<500}" for n in range(40)))]
        conversation = client.conversations.create(items=items).id
        with pytest.raises(openai.BadRequestError, match="truncation"):
            say(client, conversation, "all")
        say(client, conversation, "last", truncation="auto")
        first, *middle, last = (text for _, text in engine.prompt())
        assert (first, int(middle[-1]), last, len(middle) < 8) == ("rule", 39, "last", True)
        assert len(texts(client, conversation)) == 43


def test_a_result_can_be_added_to_a_stored_call(api, engine):
    conversation = api.conversations.create().id
    engine.say(call(0, "c1", "time", "{}"))
    say(api, conversation, "?", tools=TOOLS)
    result = {"type": "function_call_output", "call_id": "c1", "output": "noon"}
    api.conversations.items.create(conversation, items=[result])
    with pytest.raises(openai.BadRequestError, match="No tool call"):
        api.conversations.items.create(conversation, items=[result | {"call_id": "c2"}])


def test_a_key_selects_only_kv_cache_and_store_false_stores_nothing(api, engine, database):
    api.chat.completions.create(**CHAT, prompt_cache_key="k")
    api.chat.completions.create(**CHAT, extra_headers={"X-Session-ID": "k"})
    ask(api, "unstored", store=False, prompt_cache_key="k")
    assert engine.prompt() == [("user", "unstored")]
    ask(api, "unstored", store=False, prompt_cache_key="k", user="unstored")
    by_key, by_header, unstored, of_user = map(hints_of, engine.requests)
    assert by_key == by_header and (by_key.store, by_key.ttl) == (True, 86_400)
    assert by_key.session == unstored.session != of_user.session
    assert not (unstored.store or of_user.store or b"unstored" in database.everything())


def test_retention_pins_the_prefix_until_its_time_is_over(api, engine, server, database):
    with connect(server, "retained") as namespace:
        api.chat.completions.create(**CHAT, prompt_cache_retention="24h")
        save(namespace, hints_of(engine.requests[-1]))
        eventually(lambda: namespace.sessions.get(session(engine)).pinned == "nvme", 120)
        database.query("UPDATE jobs SET due_at = due_at - 86400000 WHERE kind = 'unpin'")
        eventually(lambda: not namespace.sessions.get(session(engine)).pinned)


def test_turns_continue_without_kvkeep_and_deletions_wait_for_it(engine, new_database):
    with Server() as server, Gateway(engine.url, server.endpoint, *(database := new_database()).flags) as gateway:
        client = gateway.client()
        namespace = connect(server, "model")
        deleted, kept = (client.conversations.create().id for _ in range(2))
        for conversation, instructions in [(kept, "a"), (deleted, "a"), (deleted, "b")]:
            say(client, conversation, "one", instructions=instructions)
            save(namespace, hints_of(engine.requests[-1]))
        server.kill()
        say(client, kept, "two", instructions="a")
        client.conversations.delete(deleted)
        assert http(f"{gateway.url}/conversations/{deleted}")[0] == 404
        gateway.kill()
        server.start()
        assert f"{deleted}.1" in stored(namespace)
        # This ends the leases of the killed gateway.
        database.query("UPDATE jobs SET due_at = 0")
        gateway.start()
        eventually(lambda: list(stored(namespace)) == [kept], 120)
        server.lose_memory()
        shutil.rmtree(server.data)
        server.start()
        say(client, kept, "three")
        assert texts(client, kept)[::2] == ["one", "two", "three"]


def test_a_deletion_reaches_every_cluster(engine, server, new_database):
    database = new_database()
    with (
        Server() as remote,
        connect(remote, "model") as namespace,
        Gateway(engine.url, remote.endpoint, *database.flags, "--cluster", "west") as west,
        Gateway(engine.url, server.endpoint, *database.flags) as east,
    ):
        ask(west.client(), "one", user="ada")
        save(namespace, hints_of(engine.requests[-1]))
        west.kill()
        http(f"{east.url}/users/ada", method="DELETE")
        eventually(lambda: database.query("SELECT DISTINCT cluster FROM jobs WHERE passes = 0") == ["west"], every=0.2)
        west.start()
        eventually(lambda: not stored(namespace))


def test_responses_expire_and_conversations_do_not(engine, server, database):
    with Gateway(engine.url, server.endpoint, *database.flags, "--response-ttl", "1s", "--cache-ttl", "1h") as gateway:
        client = gateway.client()
        kept = say(client, client.conversations.create().id, "lasting")
        _ = ask(client, "fleeting")
        assert [hints_of(request).ttl for request in engine.requests] == [3600, 1]
        eventually(lambda: b"fleeting" not in b"".join(database.texts()), every=0.3)
        assert client.responses.retrieve(kept.id) == kept


def test_tenants_share_nothing(engine, new_database, tmp_path):
    flags = ("--tokens-file", tmp_path / "tokens")
    database = new_database()
    own, *keys = (token(flags[1], name) for name in ("engine", "ada", "bob"))
    reader = {"Authorization": f"Bearer {token(flags[1], 'ada', 'read')}"}
    with (
        Server(*flags) as server,
        Gateway(engine.url, server.endpoint, *flags, *database.flags, environment={"KVKEEP_TOKEN": own}) as gateway,
    ):
        ada, bob = map(gateway.client, keys)
        conversation = ada.conversations.create().id
        file = ada.files.create(file=b"text", purpose="user_data").id
        response = ask(ada, "hi", user="u")
        compacted = ask(ada, [*user("hi"), {"type": "compaction_trigger"}])
        holders = [connect(server, "model", key) for key in (own, keys[0])]
        for namespace in holders:
            save(namespace, hints_of(engine.requests[0]))
        for attempt in (
            lambda: say(bob, conversation, "hi"),
            lambda: bob.responses.delete(response.id),
            lambda: bob.files.content(file),
            lambda: ask(bob, [{"id": response.output[0].id}]),
            lambda: ask(bob, compacted.output),
        ):
            with pytest.raises((openai.NotFoundError, openai.BadRequestError), match=r"not found|another tenant"):
                attempt()
        assert [bob.get(path, cast_to=object)["data"] for path in ("/users", "/files")] == [[], []]
        assert ask(bob, [*user("hi"), *response.output, *user("more")], user="u").id[:37] != response.id[:37]
        assert bob.delete("/users/u", cast_to=object)["conversations"] == 1
        statuses = [http(f"{gateway.url}/{path}", headers=reader)[0] for path in ("users", f"responses/{response.id}")]
        assert statuses == [403, 200]
        assert database.user("erase", "u", "--tenant", "ada")[0]["conversations"] == 1
        eventually(lambda: not any(map(stored, holders)), 120)


def test_a_master_key_hides_all_text_and_can_be_rotated(engine, server, new_database, tmp_path):
    database = new_database()
    file = tmp_path / "key"
    (old, new) = (os.urandom(32).hex() for _ in range(2))
    file.touch(0o600)
    file.write_text(old)
    with Gateway(engine.url, server.endpoint, *database.flags, "--key-file", file) as gateway:
        client = gateway.client()
        metadata = {"hidden": "hidden"}
        client.files.create(file=("hidden", b"hidden"), purpose="user_data")
        conversation = client.conversations.create(metadata=metadata).id
        response = say(client, conversation, "hidden", instructions="hidden", user="hidden", metadata=metadata)
        assert b"hidden" not in database.everything()
        for keys in (f"{new}\n{old}", new):
            file.write_text(keys)
            gateway.restart()
            assert gateway.client().responses.retrieve(response.id) == response
    file.write_text(old)
    assert "does not open" in refusal(engine, *database.flags, "--key-file", file)
    assert "is encrypted" in refusal(engine, *database.flags)


def test_a_damaged_row_is_an_error_and_a_newer_schema_is_refused(engine, server, new_database):
    with Gateway(engine.url, server.endpoint, *(database := new_database()).flags) as gateway:
        url = f"{gateway.url}/responses/{ask(gateway.client(), 'one').id}"
        database.query("UPDATE texts SET body = substr(body, 2)")
        assert http(url)[1]["error"]["code"] == "conversation_unreadable"
        assert (http(url, method="DELETE")[0], http(url)[0]) == (200, 404)
    database.query("INSERT INTO kvkeep_schema VALUES (99)")
    assert "version 99" in refusal(engine, *database.flags)


def test_no_message_shows_the_password(engine, postgres):
    database = postgres.new_database()
    address = database.address
    for wrong in (
        address + "x",
        address + "?unknown=1",
        address.replace("postgres", "mysql"),
        address.replace("://", ":/"),
        address.replace(PASSWORD, f"x@{PASSWORD}"),
        address.replace(PASSWORD, PASSWORD * 2),
    ):
        message = refusal(engine, KVKEEP_DATABASE=wrong)
        assert "--database" in message and PASSWORD not in message
    assert PASSWORD not in database.run("--help", KVKEEP_DATABASE=address)


def test_postgres_is_verified_and_may_restart(engine, server):
    with Postgres() as postgres:
        data = postgres.folder / "data"
        address = postgres.new_database().address.replace(f":{PASSWORD}", "")
        for name in ("server", "other"):
            files = f"-keyout {name}.key -out {name}.crt -subj /CN={name} -addext subjectAltName=IP:{postgres.host}"
            kind = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -addext basicConstraints=CA:FALSE"
            subprocess.run(
                f"openssl req -x509 -nodes {kind} {files}".split(), cwd=data, check=True, capture_output=True
            )
        for path in data.glob("server.*"):
            os.chown(path, data.stat().st_uid, -1)
        postgres.flags.append("-l")
        postgres.restart()
        environment = {"KVKEEP_DATABASE": f"{address}?sslmode=verify-full", "PGPASSWORD": PASSWORD}
        assert "certificate" in refusal(engine, **environment, SSL_CERT_FILE=data / "other.crt")
        environment["SSL_CERT_FILE"] = data / "server.crt"
        with Gateway(engine.url, server.endpoint, environment=environment) as gateway, gateway.client() as client:
            first = ask(client, "one")
            postgres.kill()
            assert http(f"{gateway.url}/responses", {"input": "two"})[1]["error"]["code"] == "store_unavailable"
            client.chat.completions.create(**CHAT, prompt_cache_key="k", user="ada")
            ask(client, [*user("one"), *first.output, *user("two")], store=False, user="ada")
            postgres.start()
            assert client.responses.retrieve(first.id) == first
