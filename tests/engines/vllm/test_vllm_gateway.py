"""A conversation continues by its id in front of vLLM."""

import json
import os
import signal
import subprocess

import kvkeep
import openai
import psutil
import pytest
from behind_gateway import Deployment, eventually, rooms
from download import download
from harness import BLOCK
from inputs import about, handbook, user
from programs import Gateway
from raw_http import send
from services import Services
from test_messages import ROUTE, marked, message_of
from test_safety import token

TOOL_FLAGS = ("--enable-auto-tool-choice", "--tool-call-parser", "hermes")
TOOL = {
    "type": "function",
    "name": "open",
    "strict": True,
    "parameters": {
        "type": "object",
        "properties": {"box": {"enum": ["blue", "red"]}},
        "required": ["box"],
        "additionalProperties": False,
    },
}


def cached(response):
    return response.usage.input_tokens_details.cached_tokens


def check_messages_of_tenants(deployment, folder):
    """Salt and session must arrive through vLLM's own route for Anthropic's API."""
    ada, bob = ({"x-api-key": token(folder / "tokens", name)} for name in ("ada", "bob"))
    flags = ["--tokens-file", folder / "tokens", "--database", folder / "tenants.db"]
    body = {"model": "smol", "max_tokens": 4, "temperature": 0, "messages": [marked(f"Remember: {rooms(20)}")]}
    alone = message_of(send(deployment.engine_url, ROUTE, body))
    sessions = len(deployment.kv_sessions("key_"))
    with Gateway(deployment.engine_url, deployment.server.endpoint, *flags) as gateway:
        replies = [message_of(send(gateway, ROUTE, body | {"stream": key is ada}, key)) for key in (ada, ada, bob)]
        assert [reply["usage"].get("cache_read_input_tokens", 0) for reply in replies] == [0, 128, 0]
        assert all(reply["content"] == alone["content"] and reply["id"].startswith("chatcmpl") for reply in replies)
        eventually(lambda: len(deployment.kv_sessions("key_")) == sessions + 2, 120)
        counted = send(gateway, f"{ROUTE}/count_tokens", body, ada).json["input_tokens"]
        assert f"cached_tokens=128 computed_tokens={counted - 128} " in gateway.log()
        assert send(gateway, "/ready").start == 200
    assert b"vllm:" in send(deployment.gateway, "/metrics").body


def test_a_conversation_outlives_all_programs_and_its_kv_cache(tmp_path):
    with Deployment(tmp_path) as deployment:
        deployment.restart()
        client = deployment.client
        conversation = client.conversations.create().id

        def ask(text, **options):
            return client.responses.create(input=text, **{"temperature": 0, "max_output_tokens": 8} | options)

        first = ask(f"The key is in the blue box. {rooms(60)} What color is the box?", conversation=conversation)
        assert "blue" in first.output_text
        # The answer can complete a block of 128 tokens, but its last token has no KV cache.
        blocks = (first.usage.total_tokens - 1) // 128
        eventually(lambda: [s["blocks"] for s in deployment.kv_sessions(conversation)] == [blocks])
        own_hit = ask("Where is the key?", previous_response_id=first.id, store=False)

        file = client.files.create(file=handbook(48), purpose="assistants").id
        history = about("Which floor has room 7?", file_id=file)
        for _ in range(2):
            history += [*ask(history, user="ada").output, *user("And the next room?")]
        eventually(lambda: [len(deployment.kv_sessions(prefix)) for prefix in ("conv_", "doc_")] == [2, 1], 120)
        client.delete("/users/ada", cast_to=object)
        eventually(lambda: len(deployment.kv_sessions("conv_")) == 1, 120)

        deployment.restart(*TOOL_FLAGS)
        compaction = [{"type": "compaction", "compact_threshold": 100}]
        second = ask(about("What color is the box?", file_id=file), context_management=compaction)
        assert cached(second) >= 512 > second.usage.input_tokens - 128
        assert [item.type for item in second.output] == ["message", "compaction"]
        assert ask("Thanks.", previous_response_id=second.id).usage.input_tokens < 200
        *_, last = ask("Where is the key?", conversation=conversation, stream=True)
        assert (last.response.output_text, cached(last.response)) == (own_hit.output_text, cached(own_hit))
        assert cached(own_hit) >= 512

        called = ask(
            "Open the blue box.", tools=[TOOL], tool_choice={"type": "function", "name": "open"}, max_output_tokens=40
        )
        [call] = [item for item in called.output if item.type == "function_call"]
        assert (call.name, list(json.loads(call.arguments))) == ("open", ["box"])
        result = [{"type": "function_call_output", "call_id": call.call_id, "output": "a key"}]
        assert ask(result, previous_response_id=called.id).usage.input_tokens > called.usage.input_tokens

        # Whichever tool the model prefers, one of these choices forbids it.
        tools = [TOOL | {"name": name} for name in ("open", "close", "lift", "drop")]
        for allowed in (tools[:2], tools[2:]):
            choice = {"type": "allowed_tools", "mode": "required", "tools": allowed}
            call = ask("Open the blue box.", tools=tools, tool_choice=choice, max_output_tokens=60).output[0]
            assert (TOOL | {"name": call.name} in allowed, list(json.loads(call.arguments))) == (True, ["box"])
        built_in = [{"type": kind} for kind in ("shell", "local_shell", "apply_patch", "computer")]
        [part] = ask("Hello", tools=built_in, top_logprobs=2).output[0].content
        assert "".join(token.token for token in part.logprobs) == part.text
        assert {len(token.top_logprobs) for token in part.logprobs} == {2}

        too_long = [{"role": "user", "content": rooms(300)}, {"role": "user", "content": "Hello"}]
        with pytest.raises(openai.BadRequestError) as error:
            ask(too_long)
        assert error.value.code == "context_length_exceeded"
        assert ask(too_long, truncation="auto").usage.input_tokens < 100

        check_messages_of_tenants(deployment, tmp_path)

        # Another computation finds nothing, and computes the history once.
        deployment.restart("--dtype", "bfloat16")
        turns = [ask("What color is the box?", conversation=conversation) for _ in range(2)]
        assert "blue" in turns[0].output_text
        assert (cached(turns[0]), cached(turns[1]) >= 512) == (0, True)

        eventually(lambda: len(deployment.kv_sessions(conversation)) == 2)
        client.conversations.delete(conversation)
        eventually(lambda: not deployment.server.ctl("session", "list", "--prefix", conversation)["sessions"])


def test_one_command_runs_all_three_programs_until_ctrl_c(tmp_path):
    flags = [
        "--conversations",
        "--api-key",
        "s3cret",
        "--data-dir",
        tmp_path / "data",
        "--dram=256MiB",
        "--nvme=512MiB",
        "--shutdown-timeout=600",
    ]
    with Services(tmp_path) as services:
        port = services.engine(model := download(), "--tokenizer", model, "--max-model-len=512", "--persistent", *flags)
        [(process, _, log)] = services._started
        awaited = ("gateway   ready at", "the engine is vLLM, whose KV cache is stored", "the engine is warmed up")
        eventually(lambda: process.poll() is not None or all(each in log.read_text() for each in awaited), 900, every=1)
        assert process.poll() is None, log.read_text()
        client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="s3cret")
        conversation = client.conversations.create().id
        client.responses.create(conversation=conversation, input=rooms(20), max_output_tokens=4)
        children = psutil.Process(process.pid).children(recursive=True)
        engine = [child for child in children if "EngineCore" in child.name()]
        assert engine
        last = client.conversations.create().id
        more = {"max_output_tokens": 100, "stream": True, "extra_body": {"ignore_eos": True}}
        events = client.responses.create(conversation=last, input=rooms(21), **more)
        engine[0].suspend()
        os.killpg(process.pid, signal.SIGINT)
        # The answer outlasts the default of --shutdown-timeout.
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(22)
        engine[0].resume()
        usage = list(events)[-1].response.usage
        assert usage.output_tokens == 100
        assert process.wait(180) == 0 and not psutil.wait_procs(children, 30)[1]
    assert not (tmp_path / "data/kvkeepd.sock").exists() and "s3cret" not in log.read_text()
    endpoint = f"local:{tmp_path}/data?dram=256MiB&nvme=512MiB&idle=2"
    kvkeep.Client(endpoint).namespaces(timeout=60)
    listing = ["kvkeepctl", "--endpoint", endpoint, "--json", "session", "list", "--prefix"]
    first, second = (
        json.loads(subprocess.check_output([*listing, each]))["sessions"][0] for each in (conversation, last)
    )
    assert first["blocks"] > 0
    assert (second["tokens"], second["blocks"]) == (usage.total_tokens, (usage.total_tokens - 1) // BLOCK)
