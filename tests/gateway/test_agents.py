"""Responses as agents use them: tools, reasoning, later instructions and log probabilities."""

import json
import random

import jsonschema
import pytest
from agent_chats import (
    EDIT,
    FOUND,
    LATE,
    SCREENSHOT,
    SEARCH,
    STYLES,
    TEXT,
    USES,
    WEATHER,
    AgentChat,
    namespace,
    respond,
)
from inputs import user
from programs import http
from references import check_events, check_item, check_response, open_responses
from scripted_engine import CRASH, MODEL, arguments, call
from sent_hints import hints_of
from test_compaction import prefill
from testbed.seeds import seeds


def offered(request):
    return {tool["function"]["name"]: tool["function"] for tool in request.get("tools", ())}


def meaning(message):
    calls = [(made["id"], *made["function"].values()) for made in message.get("tool_calls", ())]
    return message["content"], message.get("reasoning_content"), [(*made[:2], json.loads(made[2])) for made in calls]


def listed(gateway, response):
    return http(f"{gateway.url}/responses/{response['id']}/input_items?order=asc&limit=100")[1]["data"]


def check(response, events):
    check_response(response)
    check_events(events)
    for index, item in enumerate(response["output"] if events else ()):
        added, *own, done = (event for event in events if event.get("output_index") == index)
        assert (added["item"]["id"], done["item"]) == (item["id"], item)
        if own:
            text = item["content"][0]["text"] if "content" in item else item.get("input", item.get("arguments"))
            assert "".join(event.get("delta", "") for event in own) == text


@pytest.mark.parametrize("name", USES)
def test_each_kind_of_tool_is_a_function_for_the_engine_and_itself_for_the_client(gateway, engine, name):
    use = USES[name]
    engine.say(call(0, "c1", use.function, json.dumps(use.arguments, separators=(",", ":"))))
    first, events = respond(gateway, input="?", tools=[use.tool], stream=True)
    check(first, events)
    jsonschema.validate(use.arguments, offered(engine.requests[0])[use.function]["parameters"])
    assert use.item.items() <= first["output"][0].items()

    result = use.result | {"call_id": "c1"}
    second, _ = respond(gateway, input=[result], tools=[use.tool], previous_response_id=first["id"])
    _, assistant, answer = engine.requests[1]["messages"]
    assert meaning(assistant) == ("", None, [("c1", use.function, use.arguments)])
    words = {"tool_search": "late__weather", "computer": SCREENSHOT["image_url"]}.get(use.function, "outcome")
    assert (answer["tool_call_id"], words in str(answer), "failed" in str(answer)) == ("c1", True, name == "deletion")
    _, called, stored = listed(gateway, second)
    assert (called, stored | result) == (first["output"][0], stored)
    check_item(stored)
    assert http(f"{gateway.url}/responses", {"input": [result]})[0] == 400


@pytest.mark.parametrize("seed", seeds(len(STYLES)))
def test_a_random_conversation_is_valid_only_grows_and_is_stored_once(database_gateway, database, engine, seed):
    uses = [use for name, use in USES.items() if name != ("computer", "preview")[seed % 2]]
    chat = AgentChat(database_gateway, engine, seed, uses)
    before = database.count("items")
    last = chat.turn(uses)
    for used in (FOUND, None, None, None):
        turn = chat.turn(used)
        check(turn.response, turn.events)
        former = last.requests[0]
        request = turn.requests[0]
        *beginning, answer = request["messages"][: len(former["messages"]) + 1]
        assert (request["tools"], beginning) == (former["tools"], former["messages"])
        assert meaning(answer) == meaning(last.written)
        last = turn
    if chat.style != "unstored":
        assert database.count("items") - before == len(chat.history)
        assert len({hints_of(request).session for request in engine.requests}) == 1
        assert http(f"{database_gateway.url}/responses/{chat.previous}")[1] == last.response
        assert "failed" in [item["status"] for item in listed(database_gateway, last.response)]


@pytest.mark.parametrize(
    ("written", "expected", "is_gradual"),
    [
        (json.dumps({"input": TEXT, "other": "x"}, indent=1), TEXT, True),
        ('{"input": "cut of\\u00', "cut of", True),
        ('{"input": "no \\d escape at all \\w"}', "no \\d escape at all \\w", True),
        ('{"patch": "other name"}', "other name", False),
        ("no JSON", "no JSON", False),
    ],
)
def test_the_input_of_a_custom_tool_is_streamed_and_survives_a_careless_model(
    gateway, engine, written, expected, is_gradual
):
    engine.say(call(0, "c1", "edit"), *(arguments(0, character) for character in written))
    response, events = respond(gateway, input="?", tools=[EDIT], stream=True)
    check(response, events)
    assert (response["output"][0]["input"], sum("delta" in event for event in events) > 1) == (expected, is_gradual)
    assert EDIT["format"]["definition"] in offered(engine.requests[0])["edit"]["description"]


@pytest.mark.parametrize(("written", "finish"), [('{"commands": ["rm -r /tmp', "length"), ("[1]", "tool_calls")])
def test_arguments_that_fit_no_built_in_tool_never_become_its_action(gateway, engine, written, finish):
    engine.say(call(0, "c1", "shell", written), finish=finish)
    response, events = respond(gateway, input="?", tools=[{"type": "shell"}], stream=True)
    check(response, events)
    assert [(item["type"], item["arguments"]) for item in response["output"]] == [("function_call", written)]
    respond(gateway, input="again", previous_response_id=response["id"])
    assert meaning(engine.requests[1]["messages"][1])[2] == [("c1", "shell", {})]


def test_hosted_tools_are_left_out_with_one_warning(gateway, engine):
    hosted = [{"type": kind} for kind in ("file_search", "mcp", "tool_search", "new\nkind")]
    hosted.append({"type": "shell", "environment": {"type": "container_auto"}})
    history = [*user("?"), {"type": "web_search_call", "id": "ws_1"}]
    for choice in ("required", {"type": "allowed_tools", "mode": "required", "tools": [*hosted, LATE]}):
        engine.say(call(0, "c1", "late__weather", "{}"))
        response, _ = respond(gateway, input=history, tools=[*hosted, LATE], tool_choice=choice)
        assert (response["tools"], list(offered(engine.requests[-1]))) == ([LATE], ["late__weather", "late__edit"])
    warnings = [line for line in gateway.log().splitlines() if "WARN" in line and "hosted" in line]
    assert [sum(repr(tool["type"]) in line for line in warnings) for tool in hosted] == [1] * len(hosted)


@pytest.mark.parametrize(
    ("body", "param"),
    [
        ({"tools": [WEATHER, {"type": "file_search"}], "tool_choice": {"type": "file_search"}}, "tool_choice"),
        ({"tools": [WEATHER], "tool_choice": {"type": "shell"}}, "tool_choice"),
        ({"tools": [WEATHER | {"type": "funktion"}]}, "tools[0].type"),
        ({"tools": [{"type": "shell"}, WEATHER | {"name": "shell"}]}, "tools"),
        ({"tools": [namespace("a", WEATHER), WEATHER | {"name": "a__weather"}]}, "tools"),
        ({"tools": [namespace("a", LATE)]}, "tools[0].tools[0].type"),
        ({"tools": [namespace("a" * 257, WEATHER)]}, "tools[0].name"),
        ({"input": [{"type": "additional_tools", "tools": [{"type": "custom"}]}]}, "input[0].tools[0].name"),
        ({"input": [{"type": "shell_call", "call_id": "c", "action": {"commands": "ls"}}]}, "input[0].action"),
        ({"input": [{"type": "unknown"}]}, "input[0].type"),
        ({"top_logprobs": 21}, "top_logprobs"),
    ],
)
def test_a_wrong_request_names_its_parameter(gateway, engine, body, param):
    status, reply = http(f"{gateway.url}/responses", {"model": MODEL, "input": "?"} | body)
    assert (status, reply["error"]["param"], engine.requests) == (400, param, [])


@pytest.mark.parametrize("step", [call(0, "c2", "edit", "{}"), '{"name": "edit", "arguments": {}}', "no JSON"])
def test_a_forbidden_call_never_reaches_the_client(gateway, engine, step):
    engine.say(call(0, "c1", "edit", "{}"))
    engine.say(step)
    choice = {"type": "allowed_tools", "tools": [WEATHER]}
    response, events = respond(gateway, input="?", tools=[WEATHER, EDIT], tool_choice=choice, stream=True)
    assert (response["status"], len(engine.requests), any("item" in event for event in events)) == ("failed", 2, False)


def test_tools_of_the_input_outlast_a_cut_and_a_compaction(database_gateway, engine):
    history = [{"type": "additional_tools", "role": "developer", "tools": [tool]} for tool in (EDIT, WEATHER)]
    history += user("task")
    for n in range(10):
        history += [USES["custom"].item | {"call_id": f"c{n}"}]
        history += [USES["custom"].result | {"call_id": f"c{n}", "output": f"{n:<300}"}]
    engine.context = 2000
    first, _ = respond(database_gateway, input=history, truncation="auto")
    roles = [role for role, _ in engine.prompt()]
    assert roles == ["user"] + ["assistant", "tool"] * (len(roles) // 2)
    engine.context = None
    trigger = [{"type": "compaction_trigger"}]
    second, events = respond(
        database_gateway, input=trigger, previous_response_id=first["id"], truncation="auto", stream=True
    )
    check(second, events)
    prefill(engine)
    respond(database_gateway, input=[*second["output"], *user("next")])
    assert {tuple(offered(request)) for request in engine.requests} == {("edit", "weather")}


@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.parametrize("options", [{"truncation": "auto"}, {"context_management": [{"type": "compaction"}]}])
def test_a_shortened_prompt_only_grows_again(database_gateway, engine, seed, options):
    draw = random.Random(seed)
    history = []
    for n in range(8):
        added = {"type": "additional_tools", "role": "developer", "tools": [WEATHER | {"name": f"rule{n}"}]}
        history += draw.sample([draw.choice([added, {"role": "system", "content": f"rule{n}"}]), *user(f"{n:<900}")], 2)
        history += [{"role": "assistant", "content": "yes"}] * (n < 7)
    engine.context = 6000
    first, _ = respond(database_gateway, input=history, tools=[SEARCH], **options)
    former = engine.requests[-1]
    engine.context = None
    by_id = {"input": "more", "previous_response_id": first["id"]}
    resent = {"input": [*history, *first["output"], *user("more")]}
    respond(database_gateway, tools=[SEARCH], **options, **(by_id, resent)[seed % 2])
    assert (engine.requests[-1]["tools"], engine.requests[-1]["messages"][:-2]) == (former["tools"], former["messages"])
    counts = [str(former["messages"]).count(f"rule{n}") for n in range(8)]
    rules = [item for item in history if item["role"] in ("system", "developer")]
    for n, rule in enumerate(rules):
        stays = "tools" in rule or rule is history[0] or f"{n:<900}" in str(former["messages"])
        assert counts[n] == stays


@pytest.mark.parametrize("field", ["content", "summary", "encrypted_content"])
def test_reasoning_returns_to_the_model_from_whichever_field_a_client_keeps(gateway, engine, field):
    engine.say({"reasoning": TEXT}, "answer")
    first, events = respond(gateway, input="?", reasoning={"summary": "auto"}, store=False, stream=True)
    assert [event["type"] for event in events if event.get("delta") == TEXT] == [
        "response.reasoning_summary_text.delta"
    ]
    reasoning, answer = first["output"]
    kept = {"type": "reasoning", "encrypted_content": "of another provider", field: reasoning[field]}
    respond(gateway, input=[*user("?"), kept, answer, *user("more")], store=False)
    assert meaning(engine.requests[1]["messages"][1]) == ("answer", TEXT, [])


@pytest.mark.parametrize("headers", [{}, {"OpenResponses-Version": "latest"}])
@pytest.mark.parametrize(
    ("last", "finish", "status"), [("}", "stop", "completed"), ("", "length", "incomplete"), (CRASH, "", "failed")]
)
def test_a_stream_is_valid_however_it_ends(gateway, engine, headers, last, finish, status):
    engine.say({"reasoning": "hm"}, "{", last, finish=finish)
    text = {"format": {"type": "json_schema", "name": "n", "schema": {}}}
    response, events = respond(gateway, headers, input="?", text=text, reasoning={"effort": "low"}, stream=True)
    check_events(events, is_open_responses=bool(headers))
    assert response["status"] == status


def test_later_instructions_join_the_nearest_message_of_the_user_or_of_a_tool(gateway, engine):
    one, two, three = ({"role": "developer", "content": text} for text in "123")
    called, result = (item | {"call_id": "c"} for item in USES["function"][3:])
    respond(gateway, input=[one, *user("a"), two, *user("b"), called, three, result])
    assert engine.prompt() == [
        ("system", "1"),
        ("user", "a\n\n<system>\n2\n</system>\n\nb"),
        ("assistant", ""),
        ("tool", "outcome\n\n<system>\n3\n</system>"),
    ]


@pytest.mark.parametrize("top", [0, 1])
def test_log_probabilities_cover_the_answer_and_not_the_reasoning(database_gateway, engine, top):
    def scored(byte, alternatives=1):
        token = {"token": "?", "logprob": -byte / 4, "bytes": [byte]}
        return token | {"top_logprobs": [token] * alternatives}

    deltas = {1: {}, 2: {"reasoning": "hm"}, 3: {}, 97: {"content": "a"}, 195: {}, 169: {"content": "é"}, 4: {}}
    engine.say(*(delta | {"logprobs": {"content": [scored(byte)]}} for byte, delta in deltas.items()))
    options = {"top_logprobs": top, "include": ["message.output_text.logprobs"]}
    response, events = respond(database_gateway, input="?", stream=True, **options)
    check(response, events)
    streamed = [token for event in events if "delta" in event for token in event.get("logprobs", ())]
    assert response["output"][1]["content"][0]["logprobs"] == streamed == [scored(byte, top) for byte in "aé".encode()]
    assert engine.requests[0]["logprobs"] is True
    assert http(f"{database_gateway.url}/responses/{response['id']}")[1] == response


def test_the_cap_on_output_tokens_bounds_a_requested_summary_and_not_an_automatic_one(database_gateway, engine):
    def summarize(route, *more, **options):
        engine.reset()
        body = {"model": MODEL, "input": [*user("?"), *more], "max_output_tokens": 2} | options
        reply = http(f"{database_gateway.url}/{route}", body)[1]
        prefill(engine)
        return reply, engine.requests[-2]["max_tokens"]

    reply, tokens = summarize("responses", {"type": "compaction_trigger"})
    assert (tokens, reply["incomplete_details"]) == (2, {"reason": "max_output_tokens"})
    reply, tokens = summarize("responses/compact")
    open_responses().check("CompactResource", reply)
    assert tokens == 2
    reply, tokens = summarize("responses", context_management=[{"type": "compaction", "compact_threshold": 1}])
    assert (tokens, reply["status"]) == (64, "completed")
