"""Responses, through the official client."""

import json
from concurrent.futures import ThreadPoolExecutor

import openai
import pytest
from programs import Gateway, eventually
from raw_http import send
from scripted_engine import CRASH, MODEL, WAIT, arguments, call

SCHEMA = {"type": "object", "properties": {"zip": {"type": "string"}, "city": {"type": "string"}}}
TOOLS = [{"type": "function", "name": name, "parameters": SCHEMA, "strict": True} for name in ("weather", "time")]


def ask(client, text, **options):
    return client.responses.create(model=MODEL, input=text, **options)


def sessions_of(server, response):
    return server.ctl("session", "list", "--prefix", f"conv_{response.id[5:37]}")["sessions"]


def test_a_response_continues_by_its_id_and_instructions_apply_to_one_turn(client, engine):
    first = ask(client, "one", instructions="be brief")
    assert engine.prompt() == [("system", "be brief"), ("user", "one")]
    second = ask(client, "two", previous_response_id=first.id)
    assert engine.prompt() == [("user", "one"), ("assistant", "re: one"), ("user", "two")]
    assert (second.output_text, second.previous_response_id, second.status) == ("re: two", first.id, "completed")
    assert (second.usage.input_tokens, second.usage.output_tokens) == (13, 2)
    third = ask(client, "three", previous_response_id=second.id)
    assert [client.responses.retrieve(response.id) for response in (first, second, third)] == [first, second, third]
    items = client.responses.input_items.list(second.id, order="asc", limit=2)
    assert [item.content[0].text for item in items] == ["one", "re: one", "two"]


def test_branches_see_only_their_own_history_even_if_they_begin_at_the_same_moment(client, engine):
    root = ask(client, "root")
    with ThreadPoolExecutor(8) as pool:
        branches = list(pool.map(lambda n: ask(client, f"b{n}", previous_response_id=root.id), range(16)))
    for n, branch in enumerate(branches):
        ask(client, "more", previous_response_id=branch.id)
        assert [text for _, text in engine.prompt()] == ["root", "re: root", f"b{n}", f"re: b{n}", "more"]


def test_a_stream_adds_up_to_the_stored_response(client, engine):
    steps = [{"reasoning_content": "hm"}, {"reasoning": "m"}, "Let me ", "look. é", call(0, "c1", "weather", '{"city"')]
    engine.say(*steps, call(1, "c2", "time", "{}"), arguments(0, ': "Oslo"}'), finish="tool_calls")
    with client.responses.stream(model=MODEL, input="?", tools=TOOLS) as stream:
        events = list(stream)
        final = stream.get_final_response()
    assert [event.sequence_number for event in events] == list(range(len(events)))
    assert [event.type for event in events[:2] + events[-1:]] == [
        f"response.{x}" for x in ("created", "in_progress", "completed")
    ]
    stored = client.responses.retrieve(final.id)
    assert [event.item for event in events if event.type == "response.output_item.done"] == stored.output
    deltas = ["".join(e.delta for e in events if e.type.endswith(".delta") and e.output_index == n) for n in range(4)]
    reasoning, message, weather, time = stored.output
    assert deltas == ["hmm", "Let me look. é", '{"city": "Oslo"}', "{}"]
    assert deltas == [reasoning.content[0].text, message.content[0].text, weather.arguments, time.arguments]


def test_tool_calls_and_their_results_reach_the_engine_as_one_step(client, engine):
    engine.say({"reasoning": "hm"}, "Wait.", call(0, "c1", "weather", '{"city": "Oslo"}'), call(1, "c2", "time", "{}"))
    first = ask(client, "?", tools=TOOLS, tool_choice={"type": "function", "name": "weather"})
    sent = engine.requests[-1]
    assert sent["tool_choice"] == {"type": "function", "function": {"name": "weather"}}
    assert sent["tools"][0]["function"]["strict"] is True
    assert list(sent["tools"][0]["function"]["parameters"]["properties"]) == ["zip", "city"]
    results = [
        {"type": "function_call_output", "call_id": item.call_id, "output": item.name} for item in first.output[2:]
    ]
    ask(client, results, tools=TOOLS, previous_response_id=first.id)
    _, assistant, *answers = stateful = engine.requests[-1]["messages"]
    assert (assistant["content"], assistant["reasoning_content"]) == ("Wait.", "hm")
    assert [(made["id"], made["function"]["arguments"]) for made in assistant["tool_calls"]] == [
        ("c1", '{"city": "Oslo"}'),
        ("c2", "{}"),
    ]
    assert [(answer["tool_call_id"], answer["content"]) for answer in answers] == [("c1", "weather"), ("c2", "time")]

    # Clients that keep the history themselves send the items back, or references to them.
    for history in (first.output, [{"type": "item_reference", "id": item.id} for item in first.output]):
        ask(client, [{"role": "user", "content": "?"}, *history, *results], tools=TOOLS, store=False)
        assert engine.requests[-1]["messages"] == stateful


@pytest.mark.parametrize("is_obeyed", [True, False])
def test_allowed_tools_leave_the_prompt_whole_even_if_the_model_calls_another(client, engine, is_obeyed):
    if not is_obeyed:
        engine.say(call(0, "c1", "time", "{}"), call(1, "c2", "weather", "{}"))
        engine.say('{"name": "time", ', '"arguments": {}}')
    engine.say(call(0, "c3", "time", "{"), arguments(0, "}"))
    choice = {"type": "allowed_tools", "mode": "auto", "tools": [{"type": "function", "name": "time"}]}
    output = ask(client, "?", tools=TOOLS, tool_choice=choice).output
    assert [(item.name, item.arguments, item.call_id == "c3") for item in output] == [("time", "{}", is_obeyed)]
    offered = [[tool["function"]["name"] for tool in sent["tools"]] for sent in engine.requests]
    assert offered == [["weather", "time"]] * (1 if is_obeyed else 2)


def test_an_engine_that_ignores_a_forced_call_gives_an_error(client):
    with pytest.raises(openai.BadRequestError, match="chat template"):
        ask(client, "hi", tools=TOOLS, tool_choice="required")


def test_an_answer_that_was_cut_off_is_stored_and_does_not_break_the_next_turn(client, engine):
    engine.say(call(0, "c1", "weather", '{"ci'), finish="length")
    first = ask(client, "?", tools=TOOLS, max_output_tokens=3)
    assert engine.requests[-1]["max_tokens"] == 3
    assert (first.status, first.incomplete_details.reason, first.output[0].arguments) == (
        "incomplete",
        "max_output_tokens",
        '{"ci',
    )
    ask(client, "again", previous_response_id=first.id)
    assert json.loads(engine.requests[-1]["messages"][1]["tool_calls"][0]["function"]["arguments"]) == {}


def test_images_schemas_and_sampling_reach_the_engine(client, engine):
    content = [
        {"type": "input_text", "text": "what?"},
        {"type": "input_image", "image_url": "data:image/png;base64,AA"},
    ]
    messages = [{"role": "developer", "content": "rule"}, {"role": "user", "content": content}]
    text = {"format": {"type": "json_schema", "name": "place", "schema": SCHEMA}}
    response = client.responses.create(
        input=messages, instructions="first", text=text, temperature=0, extra_body={"seed": 7}
    )
    sent = engine.requests[-1]
    parts = [{"type": "text", "text": "what?"}, {"type": "image_url", "image_url": {"url": "data:image/png;base64,AA"}}]
    assert engine.prompt() == [("system", "first\n\nrule"), ("user", parts)]
    assert sent["response_format"] == {"type": "json_schema", "json_schema": {"name": "place", "schema": SCHEMA}}
    assert (response.model, sent["temperature"], sent["seed"]) == (MODEL, 0, 7)


@pytest.mark.parametrize(
    ("options", "param"),
    [
        ({"background": True}, "background"),
        ({"tools": [{"type": "web_search"}], "tool_choice": "required"}, "tool_choice"),
        ({"tools": TOOLS, "tool_choice": {"type": "function", "name": "other"}}, "tool_choice"),
        ({"prompt": {"id": "p"}}, "prompt"),
        ({"extra_body": {"temprature": 1}}, "temprature"),
        ({"temperature": 3}, "temperature"),
        ({"max_output_tokens": 0}, "max_output_tokens"),
        ({"metadata": {"a": 1}}, "metadata"),
        ({"input": []}, "input"),
        ({"input": [{"role": "tool", "content": "x"}]}, "input[0].role"),
        ({"input": [{"role": "user", "content": [{"type": "input_file"}]}]}, "input[0].content[0].type"),
        ({"input": [{"type": "function_call_output", "call_id": "none", "output": ""}]}, "input"),
        ({"previous_response_id": "resp_" + "0" * 48}, "previous_response_id"),
        ({"previous_response_id": "a", "conversation": "b"}, "conversation"),
    ],
)
def test_a_request_that_cannot_be_served_names_its_parameter_and_never_reaches_the_engine(
    client, engine, options, param
):
    with pytest.raises(openai.BadRequestError) as error:
        client.responses.create(**{"model": MODEL, "input": "hi"} | options)
    assert (error.value.param, error.value.type, engine.requests) == (param, "invalid_request_error", [])


def test_unknown_routes_and_models_get_the_error_of_the_api(client):
    for attempt, code in [
        (lambda: client.responses.input_tokens.count(input="hi"), "unknown_url"),
        (lambda: client.responses.cancel("resp_1"), "unknown_url"),
        (lambda: client.responses.create(model="other", input="hi"), "model_not_found"),
    ]:
        with pytest.raises(openai.NotFoundError) as error:
            attempt()
        assert error.value.code == code


def test_a_response_with_store_false_leaves_nothing(client, engine, server):
    first = ask(client, "one")
    second = ask(client, "secret", previous_response_id=first.id, store=False)
    assert len(engine.prompt()) == 3
    assert sessions_of(server, second) == []
    assert [session["appends"] for session in sessions_of(server, first)] == [1]


def test_deleting_the_last_readable_response_deletes_the_session(client, engine, server):
    first = ask(client, "one")
    second = ask(client, "two", previous_response_id=first.id)
    client.responses.delete(first.id)
    with pytest.raises(openai.NotFoundError):
        client.responses.retrieve(first.id)
    assert client.responses.retrieve(second.id) == second
    client.responses.delete(second.id)
    assert sessions_of(server, second) == []


def test_responses_expire_and_conversations_do_not(engine, server):
    with Gateway(engine.url, server.endpoint, "--response-ttl", "2s") as gateway, gateway.client() as client:
        kept = ask(client, "one", conversation=client.conversations.create().id)
        response = ask(client, "one")
        eventually(lambda: not sessions_of(server, response))
        assert client.responses.retrieve(kept.id) == kept


def test_a_history_beyond_the_context_is_refused_or_cut_at_the_same_turn_for_a_while(client, engine):
    engine.context = 2000
    previous = None
    beginnings = []
    for turn in range(40):
        messages = [{"role": "system", "content": "rule"}] * (turn == 0) + [{"role": "user", "content": f"{turn:<100}"}]
        previous = ask(client, messages, previous_response_id=previous, truncation="auto").id
        (rule, (role, beginning), *_) = engine.prompt()
        assert (rule, role, int(engine.prompt()[-1][1])) == (("system", "rule"), "user", turn)
        beginnings.append(int(beginning))
    assert beginnings == sorted(beginnings)
    assert 2 <= len(set(beginnings)) <= 8
    assert len(list(client.responses.input_items.list(previous))) == 80
    for options in ({"input": "more"}, {"input": "x" * 2001, "truncation": "auto"}):
        with pytest.raises(openai.BadRequestError) as error:
            client.responses.create(model=MODEL, previous_response_id=previous, **options)
        assert error.value.code == "context_length_exceeded"


def test_a_long_run_of_an_agent_is_cut_between_its_steps_and_keeps_its_task(client, engine):
    engine.context = 500
    items = [{"role": "user", "content": "task"}]
    for n in range(10):
        items += [{"type": "function_call", "call_id": f"c{n}", "name": "time", "arguments": "{}"}]
        items += [{"type": "function_call_output", "call_id": f"c{n}", "output": f"{n:<100}"}]
    ask(client, items, truncation="auto")
    task, *steps = engine.prompt()
    assert task == ("user", "task")
    assert [role for role, _ in steps] == ["assistant", "tool"] * (len(steps) // 2)
    assert int(steps[-1][1]) == 9


@pytest.mark.parametrize("is_streamed", [False, True])
def test_an_engine_that_dies_in_its_answer_gives_an_error_and_stores_no_turn(client, engine, is_streamed):
    conversation = client.conversations.create()
    engine.say("Hal", CRASH)
    with pytest.raises(openai.APIError) as error:
        list(ask(client, "one", conversation=conversation.id, stream=is_streamed))
    assert error.value.code == "engine_error"
    assert client.get(f"/conversations/{conversation.id}/items", cast_to=object)["data"] == []


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize("route", ["responses", "chat"])
def test_a_client_that_disconnects_cancels_its_request(client, engine, route, is_streamed):
    conversation = client.conversations.create()
    impatient = client.with_options(timeout=0.5)
    engine.say("Hal", WAIT, "lo")

    def send(client):
        if route == "chat":
            return client.chat.completions.create(
                model=MODEL, messages=[{"role": "user", "content": "x"}], stream=is_streamed
            )
        return ask(client, "one", conversation=conversation.id, stream=is_streamed)

    if is_streamed:
        with send(client) as stream:
            next(stream)
    else:
        # On a busy host, the client can give up before the engine has the request.
        while not engine.requests:
            with pytest.raises(openai.APITimeoutError):
                send(impatient)
            engine.waiting.wait(5)
    assert engine.cancelled.wait(30)
    assert client.get(f"/conversations/{conversation.id}/items", cast_to=object)["data"] == []


def test_a_session_and_the_engines_key_can_be_in_any_script(engine, server):
    request = {"model": MODEL, "messages": [{"role": "user", "content": "hi"}]}
    with Gateway(engine.url, server.endpoint, environment={"KVKEEP_ENGINE_KEY": "clé"}) as gateway:
        send(gateway, "/v1/chat/completions", request, {"X-Session-ID": "会话".encode()})
    sent = [engine.headers[-1].get(name, "").encode("latin-1").decode() for name in ("X-Session-ID", "Authorization")]
    assert sent == ["会话", "Bearer clé"]


def test_chat_completions_pass_through(client, engine):
    messages = [{"role": "user", "content": "hi"}]
    reply = client.chat.completions.create(
        model=MODEL, messages=messages, extra_body={"unknown": [1]}, extra_headers={"X-Session-ID": "s"}
    )
    assert (reply.choices[0].message.content, engine.headers[-1]["X-Session-ID"]) == ("re: hi", "s")
    assert {"model": MODEL, "messages": messages, "unknown": [1]}.items() <= engine.requests[-1].items()
    chunks = client.chat.completions.create(model=MODEL, messages=messages, stream=True)
    assert "".join(choice.delta.content or "" for chunk in chunks for choice in chunk.choices) == "re: hi"
    assert list(client.models.list()) == [client.models.retrieve(MODEL)]
