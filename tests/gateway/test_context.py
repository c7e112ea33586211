"""With truncation or compaction, a full context never ends a conversation."""

import contextlib
import gzip
import itertools
import json
import re
from pathlib import Path

import pytest
from databases import Sqlite
from inputs import user
from limited_engine import CONTEXT, DIALECTS, LimitedEngine, facts, is_summary, words
from llama_stack import Stack, text
from programs import DIRECT, Gateway, eventually, http
from scripted_engine import MODEL
from test_chat import chat
from tiny_models import write_model

RULES = [{"role": "system", "content": "rule"}, {"role": "developer", "content": "law"}]
TRUNCATE = {"truncation": "auto"}
COMPACT = {"context_management": [{"type": "compaction", "compact_threshold": 900}]}
REMEDIES = {"truncation": TRUNCATE, "compaction": COMPACT, "both": TRUNCATE | COMPACT}
# Written by write_dead_ends.py.
DEAD_ENDS = Path(__file__).parent / "dead-ends"


def note(content):
    return [{"role": "developer", "content": content}]


def noted_turn(number):
    return [*note(f"fact{number} {words(60)}"), *user("Well?")]


class Talk:
    """A conversation that begins with RULES, and continues in one of the three styles."""

    def __init__(self, gateway, remedy, style="conversation"):
        self.url = gateway.url
        self.style = style
        self.options = {"model": MODEL} | remedy
        self.history = RULES
        if style == "conversation":
            self.options["conversation"] = http(f"{self.url}/conversations", {})[1]["id"]
        self.say(user("Hello"), max_output_tokens=2)

    def send(self, items, **options):
        body = self.options | options | {"input": self.history + items}
        if options.get("stream"):
            with DIRECT.open(f"{self.url}/responses", json.dumps(body).encode()) as events:
                reply = json.loads(events.read().rpartition(b"\ndata: ")[2])["response"]
        else:
            reply = http(f"{self.url}/responses", body)[1]
        if not reply["error"]:
            self.history = body["input"] + reply["output"] if self.style == "resent" else []
            self.options |= {"previous_response_id": reply["id"]} if self.style == "previous" else {}
        return reply

    def say(self, items, **options):
        reply = self.send(items, **options)
        assert not reply["error"]
        return reply


@contextlib.contextmanager
def started(dialect, server, *flags):
    with LimitedEngine(dialect) as engine, Gateway(engine.url, server.endpoint, *flags) as gateway:
        eventually(lambda: "the engine is " in gateway.log())
        yield engine, gateway


@pytest.fixture(scope="module")
def site(request, server, tmp_path_factory):
    """Returns the engine and the gateway for a dialect and a store, which start at their first use."""
    running = {}

    def get(dialect="llamacpp", store="sqlite"):
        if (dialect, store) not in running:
            flags = Sqlite(tmp_path_factory.mktemp("sqlite")).flags if store == "sqlite" else ()
            if store == "postgres":
                flags = request.getfixturevalue("postgres").new_database().flags
            running[dialect, store] = stack.enter_context(started(dialect, server, *flags))
        running[dialect, store][0].reset()
        return running[dialect, store]

    with contextlib.ExitStack() as stack:
        yield get


STORES = [("sessions", "truncation"), *itertools.product(["sqlite", "postgres"], ["truncation", "compaction"])]
IN_EACH_STYLE = [(*pair, style) for pair in STORES for style in ("conversation", "previous", "resent")]


@pytest.mark.parametrize(("store", "remedy", "style"), IN_EACH_STYLE)
def test_later_instructions_leave_with_their_turns_and_prefixes_stay(site, store, remedy, style):
    engine, gateway = site(store=store)
    talk = Talk(gateway, REMEDIES[remedy], style)
    new_beginnings = 0
    for number in range(24):
        former = engine.seen()
        talk.say(noted_turn(number))
        seen = engine.seen()
        assert seen[0]["content"].startswith("rule\n\nlaw")
        first = 0 if remedy == "compaction" else int(facts(seen)[0][4:])
        assert facts(seen) == [f"fact{n}" for n in range(first, number + 1)]
        assert len(facts(seen)) >= min(number, 6)
        new_beginnings += seen[: len(former)] != former
    # Without a database, nothing records where a resent history was cut.
    assert 0 < new_beginnings <= 5 or (store, style) == ("sessions", "resent")


@pytest.mark.parametrize("remedy", REMEDIES)
@pytest.mark.parametrize("dialect", DIALECTS)
def test_only_a_turn_that_cannot_fit_fails_and_the_next_ones_work(site, dialect, remedy):
    engine, gateway = site(dialect)
    talk = Talk(gateway, REMEDIES[remedy] | {"max_output_tokens": 200})
    engine.answer = words(100)
    for number, length in enumerate([850, CONTEXT - 7]):
        large = f"fact{number}0 {words(length)} fact{number}1"
        talk.say(user(large))
        assert engine.seen()[-1]["content"] == large
        assert talk.say(user("Thanks."))["status"] == "completed"
    for items in (user(words(CONTEXT)), [*note(words(CONTEXT)), *user("Well?")]):
        error = talk.send(items)["error"]
        assert error["code"] == "context_length_exceeded" and "truncation" not in error["message"]
    talk.say(user("And now?"))
    assert "Thanks." in str(engine.seen())
    assert facts(engine.seen()) == ([] if remedy == "truncation" else ["fact00", "fact01", "fact10", "fact11"])


@pytest.mark.parametrize(("store", "remedy"), STORES)
@pytest.mark.parametrize("large", ["task", "note", "call", "result"])
def test_an_agent_continues_after_any_large_item(site, store, remedy, large):
    engine, gateway = site(store=store)
    talk = Talk(gateway, REMEDIES[remedy])
    texts = {"task": "fact1", "note": "fact2", "call": "fact3", "result": "fact4"}
    texts[large] += f" {words(2 * CONTEXT, 'wört')}"
    call = {"type": "function_call", "name": "read", "arguments": "{}"}
    items = [*note(texts["note"]), *user(texts["task"]), call | {"call_id": "a"}]
    items += [call | {"call_id": "b", "arguments": json.dumps({"text": texts["call"]})}]
    items += [{"type": "function_call_output", "call_id": "a", "output": texts["result"]}]
    assert http(f"{gateway.url}/conversations/{talk.options['conversation']}/items", {"items": items})[0] == 200
    talk.say([{"type": "function_call_output", "call_id": "b", "output": words(300)}])
    assert engine.seen()[-1] == {"role": "tool", "content": words(300), "tool_call_id": "b"}
    assert len(facts(engine.seen())) == 4
    talk.say(user("Thanks."))
    assert "[...]" not in str(engine.seen())


@pytest.mark.parametrize(("store", "remedy"), STORES)
def test_a_conversation_without_questions_is_shortened_too(site, store, remedy):
    engine, gateway = site(store=store)
    talk = Talk(gateway, REMEDIES[remedy])
    for number in range(8):
        talk.say(note(f"fact{number} {words(200)}"))
    assert facts(engine.seen())[-2:] == ["fact6", "fact7"]


def test_truncation_removes_the_question_that_a_compaction_carries(site):
    engine, gateway = site()
    talk = Talk(gateway, {})
    talk.say(user(f"fact1 {words(400)}"))
    assert talk.say(user(words(700)), **COMPACT)["output"][0]["type"] == "compaction"
    for number in (2, 3, 4):
        talk.say(user(f"fact{number} {words(100)}"), **TRUNCATE)
    assert facts(engine.seen()) == ["fact1", "fact2", "fact3", "fact4"]


@pytest.mark.parametrize("remedy", ["truncation", "compaction"])
def test_a_step_beyond_what_a_turn_may_read_is_left_behind(server, tmp_path, remedy):
    with started("llamacpp", server, *Sqlite(tmp_path).flags, "--max-history-bytes", "4KiB") as (engine, gateway):
        talk = Talk(gateway, REMEDIES[remedy])
        for question in ("x" * 5000, "fact1", "fact2"):
            talk.say(user(question))
        assert facts(engine.seen()) == ["fact1", "fact2"]


@pytest.mark.parametrize(("limit", "length"), [(None, 230), (400, 390), (32000, 230)])
@pytest.mark.parametrize("remedy", ["truncation", "compaction"])
@pytest.mark.parametrize("dialect", DIALECTS[:-1])
def test_a_streamed_answer_has_room(site, dialect, remedy, limit, length):
    engine, gateway = site(dialect)
    talk = Talk(gateway, REMEDIES[remedy])
    engine.answer = words(length)
    for number in range(6):
        assert (
            talk.say(user(f"fact{number} {words(30)}"), max_output_tokens=limit, stream=True)["status"] == "completed"
        )
    assert "fact4" in facts(engine.seen())


@pytest.mark.parametrize("stream", [False, True])
def test_an_unknown_context_is_learned_from_one_answer_but_not_from_the_engines_own_limit(server, stream):
    with started("unknown", server) as (engine, gateway):
        talk = Talk(gateway, TRUNCATE)
        engine.answer = words(230)
        engine.longest_answer = 50
        assert [talk.say(user(f"fact{n}"))["status"] for n in range(3)] == ["incomplete"] * 3
        assert len(facts(engine.seen())) == 3
        engine.longest_answer = CONTEXT
        replies = [talk.say(user("Go on."), stream=stream) for _ in range(10)]
        assert sum(reply["status"] == "incomplete" for reply in replies) == stream
        assert {len(reply["output"]) for reply in replies} == {1}


def test_long_instructions_leave_space_for_a_history(site):
    engine, gateway = site()
    talk = Talk(gateway, TRUNCATE | {"instructions": words(800)})
    for number in range(3):
        talk.say(user(f"fact{number}"))
    assert len(facts(engine.seen())) == 3


@pytest.mark.parametrize(
    ("length", "requests", "status"), [(90, 1, "completed"), (150, 2, "completed"), (300, 2, "incomplete")]
)
@pytest.mark.parametrize("dialect", DIALECTS)
def test_a_summary_is_complete_or_repeated_or_reported(site, dialect, length, requests, status):
    engine, gateway = site(dialect)
    warnings = gateway.log().count("a summary was cut off")
    engine.summary = lambda _: words(length)
    talk = Talk(gateway, {"context_management": [{"type": "compaction", "compact_threshold": 400}]})
    reply = talk.say(user(words(400)))
    assert [item["status"] for item in reply["output"]] == ["completed", status]
    assert http(f"{gateway.url}/responses/{reply['id']}")[1]["output"] == reply["output"]
    assert re.findall(r"at most (\d+) words", str([*filter(is_summary, engine.requests)])) == ["50", "25"][:requests]
    eventually(lambda: gateway.log().count("a summary was cut off") == warnings + (status == "incomplete"))


def test_a_turn_whose_summary_fails_is_truncated_and_the_next_summary_covers_everything(site):
    engine, gateway = site()
    talk = Talk(gateway, TRUNCATE | COMPACT)
    engine.summary = lambda _: ""
    for number in range(2):
        talk.say(user(f"fact{number} {words(600)}"))
    assert facts(engine.seen()) == ["fact1"]
    engine.reset()
    talk.say(user("And now?"))
    assert facts(engine.seen()) == ["fact0", "fact1"]


def test_the_chat_continues_beyond_the_context(site):
    engine, gateway = site(store="sessions")
    engine.answer = words(230)
    assert chat("--url", gateway.url, text=b"Go on.\n" * 8)[:2] == (0, f"{engine.answer}\n" * 8)


def test_conversations_that_were_stored_in_a_dead_end_continue(server, tmp_path):
    (tmp_path / "chats.db").write_bytes(gzip.decompress((DEAD_ENDS / "chats.db.gz").read_bytes()))
    with started("llamacpp", server, "--database", tmp_path / "chats.db") as (engine, gateway):
        for options in json.loads((DEAD_ENDS / "requests.json").read_text()):
            for number in range(100, 105):
                assert http(f"{gateway.url}/responses", options | {"input": noted_turn(number)})[0] == 200
            seen = engine.seen()
            assert seen[0]["content"].startswith("rule\n\nlaw")
            assert facts(seen)[-5:] == [f"fact{n}" for n in range(100, 105)]
            assert ("fact0" in facts(seen)) == ("context_management" in options)


@pytest.mark.llama
def test_llama_server_has_room_for_each_answer_and_hits_between_the_cuts(tmp_path):
    with Stack(write_model(tmp_path / "m.gguf", "plain"), ("--parallel", "1", "--ctx-size", "1024")) as stack:
        talk = Talk(stack.gateway, TRUNCATE | {"max_output_tokens": 60, "temperature": 0})
        usages = [talk.say([*note(text(n, 10)), *user("And?")], stream=True)["usage"] for n in range(14)]
    assert {usage["output_tokens"] for usage in usages} == {60}
    grown = [(one, two) for one, two in itertools.pairwise(usages) if two["input_tokens"] > one["total_tokens"]]
    assert 7 <= len(grown) < 13
    assert all(two["input_tokens_details"]["cached_tokens"] >= one["input_tokens"] for one, two in grown)
