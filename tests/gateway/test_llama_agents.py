"""The prompts of agents as llama-server renders them with published templates, and their calls as it parses them."""

import pytest
from agent_chats import FOUND, STYLES, USES, WEATHER, AgentChat, respond
from cued_model import ANSWER, engine_flags, write_cued_model
from databases import Sqlite
from inputs import user
from llama_stack import ONE_SLOT, Stack
from programs import Gateway, LlamaServer, http
from references import check_response, template
from testbed.seeds import seeds
from tiny_models import SMALLEST, write_model

pytestmark = pytest.mark.llama

# The number of calls that each template allows in one answer.
TEMPLATES = {"qwen2_5": 3, "qwen3_training": 3, "qwen3_5_think": 3, "qwen3_coder": 3, "glm4moe": 3, "gptoss": 1, "llama3_1": 1, "mistral_nemo": 3, "gemma3": 0}  # fmt: skip
# These remove earlier reasoning, or move the tools and the system message, with the engine alone too.
REWRITING = {"qwen3_5_think", "glm4moe", "gptoss", "mistral_nemo"}
TEXT_USES = [use for use in USES.values() if use.function != "computer"]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("model") / "plain.gguf", size=SMALLEST)


def rendered(llama, request, **changes):
    status, reply = http(f"{llama.url}/apply-template", request | changes)
    assert status == 200, (reply, request["messages"])
    return reply["prompt"], http(f"{llama.url}/tokenize", {"content": reply["prompt"]})[1]["tokens"]


@pytest.mark.parametrize("name", TEMPLATES)
def test_each_prompt_begins_with_the_tokens_of_the_turn_before(model, engine, server, tmp_path, name):
    """The reference is what a client of the engine alone sends: the former request, the model's answer, and something new."""
    with (
        LlamaServer(*ONE_SLOT, "--chat-template-file", template(name), model=model) as llama,
        Gateway(engine.url, server.endpoint, *Sqlite(tmp_path).flags) as gateway,
    ):
        for seed in seeds(len(STYLES)):
            uses = TEXT_USES if TEMPLATES[name] else []
            chat = AgentChat(
                gateway, engine, seed * len(TEMPLATES) + list(TEMPLATES).index(name), uses, TEMPLATES[name]
            )
            last = chat.turn()
            _, former = rendered(llama, last.requests[0])
            for _ in range(5):
                turn = chat.turn()
                before = last.requests[0]
                new = [{"role": "tool", "tool_call_id": made["id"]} for made in last.written.get("tool_calls", ())]
                new = [message | {"content": "\a"} for message in new or user("")]
                text, alone = rendered(llama, before, messages=[*before["messages"], last.written, *new])
                known = alone.index(ord("\a")) if "\a" in text else bytes(t % 256 for t in alone).index(b"\\u0007")
                for request in reversed(turn.requests):
                    text, tokens = rendered(llama, request)
                    assert tokens[:known] == alone[:known], (seed, text)
                    assert name in REWRITING or tokens[: len(former)] == former, (seed, text)
                    assert all(text.count(item["content"]) == 1 for item in turn.given if "content" in item), seed
                last = turn
                former = tokens


def test_the_engine_parses_each_kind_of_call_and_finds_it_cached_in_the_next_turn(tmp_path):
    uses = [USES[name] for name in ("member", "shell", "local shell", "deletion", "search")] + FOUND[:1]
    uses += [USES["custom"]._replace(arguments={"input": 'a"\n'}), USES["computer"]]
    calls = {f"use-{n}": (use.function, use.arguments) for n, use in enumerate(uses)}
    tools = [use.tool for use in uses]
    history = []
    total = 0
    with Stack(write_cued_model(tmp_path / "cued.gguf", calls), engine_flags()) as stack:
        for cue, use in zip(calls, uses, strict=True):
            history += user(cue)
            response, _ = respond(stack.gateway, input=history, tools=tools, store=False, top_logprobs=len(history) % 3)
            reasoning, item = response["output"]
            assert (item["type"], item.get("namespace")) == (use.item["type"], use.item.get("namespace"))
            assert response["usage"]["input_tokens_details"]["cached_tokens"] >= total - 1, cue
            history += [reasoning, item, use.result | {"call_id": item["call_id"]}]
            total = response["usage"]["total_tokens"]
        response, _ = respond(stack.gateway, input="Hello", tools=tools, top_logprobs=1)
        assert [token["token"] for token in response["output"][1]["content"][0]["logprobs"]] == [ANSWER]


def test_a_model_that_insists_on_a_forbidden_tool_calls_the_named_one_and_keeps_its_hits(tmp_path):
    schema = {"type": "object", "properties": {"at": {"$ref": "#/$defs/at"}}, "required": ["at"]}
    schema |= {"additionalProperties": False, "$defs": {"at": {"enum": ["noon"]}}}
    named = {"type": "function", "name": "wake"}
    body = {"input": "use-weather", "tools": [WEATHER, named | {"parameters": schema}], "temperature": 0}
    model = write_cued_model(tmp_path / "cued.gguf", {"use-weather": ("weather", {"city": "Oslo"})})
    with Stack(model, engine_flags()) as stack:
        free, _ = respond(stack.gateway, **body)
        forced, _ = respond(stack.gateway, **body, tool_choice=named, max_output_tokens=500)
    assert [response["output"][-1]["name"] for response in (free, forced)] == ["weather", "wake"]
    assert "".join(forced["output"][-1]["arguments"].split()) == '{"at":"noon"}'
    assert forced["usage"]["input_tokens_details"]["cached_tokens"] == free["usage"]["input_tokens"] - 1


def test_log_probabilities_are_those_of_the_engine_alone_also_beside_tools(model):
    # The engine holds a "<" back, because it could begin a call.
    sampling = {"temperature": 2, "seed": 1, "logit_bias": {ord("<"): 100, ord("1"): 100}}
    with Stack(model, (*ONE_SLOT, "--chat-template-file", template("qwen2_5"))) as stack:
        for tools, top in (([WEATHER], 3), ([], 0)):
            options = sampling | {"include": ["message.output_text.logprobs"], "top_logprobs": top}
            response, _ = respond(stack.gateway, input="Hello", tools=tools, max_output_tokens=6, **options)
            check_response(response)
            body = {"messages": user("Hello"), "tools": [{"type": "function", "function": tool} for tool in tools]}
            body |= sampling | {"max_tokens": 6, "logprobs": True}
            alone = http(f"{stack.engine.url}/v1/chat/completions", body)[1]["choices"][0]["logprobs"]["content"]
            assert "1<1" in "".join(token["token"] for token in alone) or not tools
            for ours, own in zip(response["output"][0]["content"][0]["logprobs"], alone, strict=True):
                assert (ours["token"], ours["bytes"]) == (own["token"], own["bytes"])
                expected = [token["logprob"] for token in (own, *own["top_logprobs"][:top])]
                assert [token["logprob"] for token in (ours, *ours["top_logprobs"])] == pytest.approx(
                    expected, abs=0.04
                )


def test_log_probabilities_beside_tools_and_a_grammar_keep_their_hits_after_a_restart(model):
    with Stack(model, (*ONE_SLOT, "--chat-template-file", template("qwen2_5"))) as stack:
        requests = [{"tools": [WEATHER], "top_logprobs": 1}, {"grammar": 'root ::= "7"+'}]
        requests = [fields | {"input": "Hello " * 50, "max_output_tokens": 1} for fields in requests]
        for fields in requests:
            respond(stack.gateway, **fields)
            stack.restart_engine()
            response, _ = respond(stack.gateway, **fields)
            assert response["usage"]["input_tokens_details"]["cached_tokens"] > 0.8 * response["usage"]["input_tokens"]
        assert response["output"][0]["content"][0]["text"] == "7"
