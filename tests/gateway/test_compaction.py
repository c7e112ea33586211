"""Compaction, through the official client."""

import openai
import pytest
from inputs import user
from programs import eventually
from scripted_engine import CRASH, MODEL, call
from sent_hints import hints_of
from test_responses import TOOLS, ask
from turns import say

RULE = {"role": "system", "content": "rule"}
SUMMARY = ("user", "Summary of our conversation so far:\n\nshort")
AFTER = [("system", "rule"), SUMMARY, ("assistant", "Understood."), ("user", "next")]


def threshold(tokens):
    return {"context_management": [{"type": "compaction", "compact_threshold": tokens}]}


def prefill(engine):
    return eventually(lambda: next((request for request in engine.requests if request.get("max_tokens") == 1), None))


@pytest.mark.parametrize("style", ["conversation", "previous", "resent", "dropped", "unstored"])
def test_beyond_the_threshold_a_summary_replaces_the_history_and_is_computed_at_once(api, engine, style):
    options = {"conversation": api.conversations.create().id} if style == "conversation" else {}
    options |= threshold(200) | {"store": style != "unstored"}
    history = [RULE, *user("x" * 300)]
    engine.say("answer")
    engine.say("short")
    with api.responses.stream(model=MODEL, input=history, **options) as stream:
        done = [event.item for event in stream if event.type == "response.output_item.done"]
        first = stream.get_final_response()
    assert [item.type for item in done] == [item.type for item in first.output] == ["message", "compaction"]
    assert engine.prompt(1)[:3] == [*engine.prompt(0), ("assistant", "answer")]
    computed = prefill(engine)

    options |= {"previous_response_id": first.id} if style == "previous" else {}
    sent = {"resent": history + done, "dropped": done[1:], "unstored": done[1:]}.get(style, [])
    assert len(ask(api, [*sent, *user("next")], **options).output) == 1
    assert (engine.prompt(), engine.requests[-1]["messages"][:2]) == (AFTER, computed["messages"])
    if style != "unstored":
        before, _, prepared, after = (hints_of(request).session for request in engine.requests)
        assert before != prepared == after


@pytest.mark.parametrize("is_by_id", [True, False])
def test_the_route_returns_the_messages_of_the_user_and_one_item(api, database_gateway, engine, is_by_id):
    first = ask(api, "one", instructions="rule", tools=TOOLS)
    engine.say("short")
    source = {"previous_response_id": first.id} if is_by_id else {"input": [*user("one"), *first.output]}
    # The client's types lack the user's messages that its description of this reply names.
    compacted = database_gateway.client(_strict_response_validation=False).responses.compact(model="gpt-4.1", **source)
    message, item = compacted.output
    assert (compacted.object, message.content[0].text, item.type) == ("response.compaction", "one", "compaction")
    assert compacted.usage.output_tokens == 1
    computed = prefill(engine)
    sent = compacted.to_dict(warnings=False)["output"]
    ask(api, [*sent, *user("next")], instructions="rule", tools=TOOLS)
    assert engine.prompt() == AFTER
    assert (computed["tools"], computed["messages"]) == (
        engine.requests[-1]["tools"],
        engine.requests[-1]["messages"][:2],
    )
    with pytest.raises(openai.BadRequestError, match="was changed"):
        ask(api, [sent[1] | {"encrypted_content": item.encrypted_content[:-4]}])


def test_calls_that_wait_for_their_results_outlast_a_compaction(api, engine):
    engine.say(call(0, "c1", "time", "{}"), finish="tool_calls")
    engine.say("short")
    first = ask(api, "task", tools=TOOLS, **threshold(1))
    prefill(engine)
    ask(api, [{"type": "function_call_output", "call_id": "c1", "output": "noon"}], previous_response_id=first.id)
    assert engine.prompt() == [SUMMARY, ("assistant", ""), ("tool", "noon")]


def test_a_history_beyond_the_context_is_summarized_in_pieces_before_the_answer(api, engine):
    turns = [{"role": role, "content": f"<{n}>".ljust(100)} for n in range(20) for role in ("user", "assistant")]
    conversation = api.conversations.create(items=[RULE, *turns]).id
    engine.context = 1500
    for _ in range(20):
        engine.say("short")
    response = say(api, conversation, "next", **threshold(1000))
    assert ([item.type for item in response.output], engine.prompt()) == (["compaction", "message"], AFTER)
    prompts = ["".join(message["content"] for message in request["messages"]) for request in engine.requests]
    assert all(any(f"<{n}>" in prompt for prompt in prompts if len(prompt) <= 1500) for n in range(20))
    say(api, conversation, "more")
    assert engine.prompt() == [*AFTER, ("assistant", "short"), ("user", "more")]


def test_the_pieces_of_a_summary_are_branches_of_the_session_that_an_erasure_deletes(api, engine):
    turns = [{"role": role, "content": f"<{n}>".ljust(100)} for n in range(20) for role in ("user", "assistant")]
    conversation = api.conversations.create(items=turns).id
    engine.context = 1500
    for _ in range(20):
        engine.say("short")
    say(api, conversation, "next", **threshold(1000))
    _whole, *pieces = (request for request in engine.requests if "Summarize" in request["messages"][-1]["content"])
    assert {(hints.session, hints.replace) for hints in map(hints_of, pieces)} == {(conversation, False)}


def test_a_failed_summary_keeps_the_answer_and_a_trigger_asks_for_one(api, engine):
    conversation = api.conversations.create(items=[RULE]).id
    for step in ("answer", CRASH, "short"):
        engine.say(step)
    assert [item.type for item in say(api, conversation, "one", **threshold(1)).output] == ["message"]
    [item] = say(api, conversation, [{"type": "compaction_trigger"}]).output
    prefill(engine)
    say(api, conversation, "next")
    assert engine.prompt() == AFTER
    api.conversations.items.delete(item.id, conversation_id=conversation)
    say(api, conversation, "more")
    assert [text for _, text in engine.prompt()[:4]] == ["rule", "one", "answer", "next"]
