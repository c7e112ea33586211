"""The gateway in front of the real Ollama, with a tiny model that has one token for each character."""

import json
import random
import shutil
import subprocess

import openai
import pytest
import scripted_engine
from databases import Sqlite
from llama_stack import text
from programs import Gateway, Program, eventually, http
from testbed import ROOT, clean_environment, seeds
from tiny_models import write_model

pytestmark = pytest.mark.llama
CONTEXT = 1024
TEMPLATE = (
    "{{ range .Tools }}{{ .Function.Name }} {{ end }}{{ range .Messages }}<|im_start|>{{ .Role }} {{ .ToolName }}\n"
    "{{ if .Thinking }}<think>{{ .Thinking }}</think>{{ end }}{{ .Content }}{{ if .ToolCalls }}{{ range .ToolCalls }}"
    '{"name": "{{ .Function.Name }}", "arguments": {{ .Function.Arguments }}}{{ end }}{{ end }}<|im_end|>\n{{ end }}'
    "<|im_start|>assistant\n{{ if .ThinkLevel }}{{ .ThinkLevel }}<think>{{ end }}"
)
OPEN = {"name": "open", "parameters": {"type": "object", "properties": {"box": {"type": "string"}}}}


class Ollama(Program):
    def command(self):
        self.url = f"http://{self.host}:8000"
        self.program = subprocess.check_output([ROOT / "ops/deps/ollama"], text=True).strip()
        self.environment = {"HOME": str(self.folder), "OLLAMA_MODELS": f"{self.folder}/models"}
        self.environment |= {"OLLAMA_HOST": self.url, "OLLAMA_NO_CLOUD": "1", "OLLAMA_CONTEXT_LENGTH": str(CONTEXT)}
        return [self.program, "serve"]

    def is_ready(self):
        return "Listening on" in self.log()

    def close(self):
        # A kill would leave the process of its model.
        self.stop()
        super().close()


@pytest.fixture(scope="module")
def ollama():
    if not shutil.which("micromamba"):
        pytest.skip("needs micromamba to install Ollama")
    with Ollama() as ollama:
        model = write_model(ollama.folder / "tiny.gguf", for_any_request=True)
        (ollama.folder / "Modelfile").write_text(f'FROM {model}\nTEMPLATE """{TEMPLATE}"""\nPARAMETER num_thread 1\n')
        environment = clean_environment() | ollama.environment
        subprocess.run([ollama.program, "create", "tiny"], cwd=ollama.folder, env=environment, check=True)
        yield ollama


@pytest.fixture(scope="module")
def gateway(ollama, server):
    with Gateway(ollama.url, server.endpoint, *Sqlite(ollama.folder).flags) as gateway:
        yield gateway


def alone(ollama, messages, **fields):
    status, reply = http(f"{ollama.url}/v1/chat/completions", {"model": "tiny", "messages": messages} | fields)
    assert status == 200, reply
    return reply["choices"][0], reply["usage"]


def history(count):
    return [{"role": ("user", "assistant")[n % 2], "content": text(n, 100)} for n in range(count)]


def test_a_model_is_found_without_its_default_tag(gateway, ollama):
    assert [http(f"{url}/models/tiny")[0] for url in (gateway.url, f"{ollama.url}/v1")] == [200, 200]


def test_the_start_names_ollama_and_its_missing_cache(gateway):
    eventually(lambda: "the engine is Ollama, whose KV cache is not stored" in gateway.log())
    eventually(lambda: http(gateway.url.replace("/v1", "/ready"))[0] == 200)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("messages", [history(13), [{"role": "user", "content": text(1, 1300)}]])
def test_a_history_that_ollama_alone_would_cut_is_refused(ollama, client, messages, stream):
    assert alone(ollama, messages, max_tokens=1)[1]["prompt_tokens"] <= CONTEXT
    with pytest.raises(openai.BadRequestError, check=lambda e: e.code == "context_length_exceeded"):
        client.responses.create(input=messages, max_output_tokens=1, stream=stream)


def test_truncation_and_compaction_continue_a_long_conversation(client):
    for way in ({"truncation": "auto"}, {"context_management": [{"type": "compaction", "compact_threshold": 1000}]}):
        conversation = client.conversations.create(items=history(12)).id
        reply = client.responses.create(
            conversation=conversation, input="And?", max_output_tokens=4, extra_body={"seed": 1}, **way
        )
        assert reply.usage.output_tokens == 4 and reply.usage.total_tokens < CONTEXT


def test_truncation_leaves_room_for_a_streamed_answer_even_if_the_model_must_be_loaded(ollama, client):
    http(f"{ollama.url}/api/chat", {"model": "tiny", "keep_alive": 0})
    eventually(lambda: not http(f"{ollama.url}/api/ps")[1]["models"])
    options = {"max_output_tokens": 300, "truncation": "auto", "extra_body": {"seed": 1}}
    *_, last = client.responses.create(input=history(7), stream=True, **options)
    assert last.response.usage.output_tokens == 300


def test_an_answer_ends_at_the_context_instead_of_displacing_the_history(ollama, client):
    assert alone(ollama, history(7), max_tokens=400, seed=1)[1]["total_tokens"] > CONTEXT + 100
    reply = client.responses.create(input=history(7), max_output_tokens=400, extra_body={"seed": 1})
    # The last token needs no place in the context.
    assert (reply.status, reply.usage.total_tokens) == ("incomplete", CONTEXT + 1)


@pytest.mark.parametrize("seed", seeds(20))
def test_a_history_that_fits_gets_the_answer_of_ollama_alone(ollama, client, seed):
    draw = random.Random(seed)
    items = []
    messages = []
    for turn in range(draw.randrange(3)):
        question, thought, result = (text(draw.random(), draw.randint(2, 30)) for _ in range(3))
        call = {"name": "open", "arguments": json.dumps({"box": 'é"' + result})}
        name = f"call_{turn}"
        items += [
            {"role": "user", "content": question},
            {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": thought}]},
            {"type": "function_call", "call_id": name} | call,
            {"type": "function_call_output", "call_id": name, "output": result},
        ]
        messages += [
            items[-4],
            {"role": "assistant", "content": "", "reasoning": thought, "tool_calls": [{"id": name, "function": call}]},
            {"role": "tool", "tool_call_id": name, "content": result},
        ]
    choices = {"temperature": 0.5, "top_p": 0.6, "stop": "e", "presence_penalty": 1.5, "frequency_penalty": 1.5}
    options = dict(
        draw.sample(sorted(choices.items()), 2), seed=seed, reasoning={"effort": draw.choice(["none", "low"])}
    )
    tools = draw.choice([[], [OPEN]])
    last = history(1)
    theirs = {"max_tokens": 12, "tools": [{"type": "function", "function": tool} for tool in tools]} | options
    # Other batches round differently, so both compared requests must find their prompt cached.
    alone(ollama, messages + last, **theirs)
    expected, usage = alone(ollama, messages + last, **theirs)
    tools = [{"type": "function"} | tool for tool in tools]
    reply = client.responses.create(input=items + last, max_output_tokens=12, tools=tools, extra_body=options)
    thought = "".join(item.content[0].text for item in reply.output if item.type == "reasoning")
    assert (reply.output_text, thought) == (expected["message"]["content"], expected["message"].get("reasoning", ""))
    assert (reply.usage.input_tokens, reply.usage.total_tokens) == (usage["prompt_tokens"], usage["total_tokens"])
    assert (reply.status == "incomplete") == (expected["finish_reason"] == "length")


def test_schemas_calls_and_log_probabilities_arrive(ollama, client):
    # The schema makes the random model write a call.
    schema = {
        "type": "json_schema",
        "name": "call",
        "schema": {"const": {"name": "open", "arguments": {"box": "blue"}}},
    }
    options = {"input": history(1), "reasoning": {"effort": "none"}, "temperature": 0}
    reply = client.responses.create(tools=[{"type": "function"} | OPEN], text={"format": schema}, **options)
    assert [(call.name, json.loads(call.arguments)) for call in reply.output] == [("open", {"box": "blue"})]
    reply = client.responses.create(
        tools=[{"type": "function"} | OPEN], tool_choice="none", text={"format": schema}, **options
    )
    assert [item.type for item in reply.output] == ["message"]
    reply = client.responses.create(
        max_output_tokens=1, top_logprobs=2, include=["message.output_text.logprobs"], **options
    )
    choice, _ = alone(ollama, history(1), max_tokens=1, temperature=0, logprobs=True, reasoning_effort="none")
    [expected] = choice["logprobs"]["content"]
    [found] = reply.output[0].content[0].logprobs
    assert (found.logprob, len(found.top_logprobs)) == (pytest.approx(expected["logprob"], abs=0.02), 2)


def test_an_unknown_model_and_a_linked_image_are_named(client, engine):
    with pytest.raises(openai.NotFoundError, check=lambda e: e.code == "model_not_found"):
        client.responses.create(model="other", input="Hello")
    with pytest.raises(openai.BadRequestError, match="data URL"):
        client.responses.create(input=[{"role": "user", "content": [{"type": "input_image", "image_url": engine.url}]}])


def test_ollama_is_recognized_when_it_replaces_another_engine_and_the_reverse(ollama, server, monkeypatch):
    monkeypatch.setattr(scripted_engine, "own_host", lambda: ollama.host)
    ollama.stop()
    with Gateway(ollama.url, server.endpoint) as gateway, gateway.client() as client:
        for _ in range(2):
            ollama.stop()
            with scripted_engine.ScriptedEngine():
                assert client.responses.create(input="Hello").output_text == "re: Hello"
                eventually(lambda: "of an unknown kind" in gateway.log())
            ollama.start()
            with pytest.raises(openai.BadRequestError, check=lambda e: e.code == "context_length_exceeded"):
                client.responses.create(input=history(13), max_output_tokens=1)
