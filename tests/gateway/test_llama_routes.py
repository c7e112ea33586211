"""llama-server's own routes and Anthropic's, through the gateway and with the engine alone."""

import contextlib
import random

import pytest
from llama_stack import ONE_SLOT, Stack, text
from programs import LLAMA_BUILD, LlamaServer
from raw_http import send
from test_messages import ROUTE, message_of
from test_safety import token
from testbed import seeds
from tiny_models import TEMPLATE, write_model

pytestmark = pytest.mark.llama

SHOWS_EVERYTHING = "{% if tools %}{{ tools | tojson }}{% endif %}" + TEMPLATE.replace(
    "m.content + ",
    "(m.reasoning_content or '') + (m.content or '') + (m.tool_call_id or '') }}{% for c in m.tool_calls or [] %}"
    "<call>{{ {'name': c.function.name, 'arguments': c.function.arguments} | tojson }}</call>{% endfor %}{{ ",
)
GREEDY = {"model": "m", "temperature": 0, "max_tokens": 8}


@contextlib.contextmanager
def both(folder, *flags, kind="plain"):
    model = write_model(folder / "model.gguf", kind, for_any_request=True)
    with Stack(model, flags) as stack, LlamaServer(*flags, model=model) as alone:
        yield stack, alone


def random_message(seed):
    draw = random.Random(seed)

    def words():
        return text(draw.random(), draw.randint(2, 30))

    def texts(least=1):
        return [{"type": "text", "text": words()} for _ in range(draw.randint(least, 2))]

    def content():
        return draw.choice([words, texts])()

    messages = [{"role": "user", "content": content()}]
    for _ in range(draw.randint(0, 2)):
        ids = [words() for _ in range(draw.randint(0, 2))]
        thinking = [{"type": "thinking", "thinking": words(), "signature": ""}] * draw.randint(0, 1)
        calls = [{"type": "tool_use", "id": id, "name": "ls", "input": {"z": words(), "a": [1.5, "é"]}} for id in ids]
        results = [{"type": "tool_result", "tool_use_id": id, "content": content()} for id in ids]
        messages.append({"role": "assistant", "content": thinking + texts(not ids) + calls})
        messages.append({"role": "user", "content": results + texts(not ids)})
    billing = {"type": "text", "text": f"x-anthropic-billing-header: cc_version=1; cch={seed:05};"}
    options = {
        "system": draw.choice([content(), [billing, *texts()]]),
        "tools": [{"name": "ls", "input_schema": {"type": "object"}} | draw.choice([{}, {"description": words()}])],
        "stop_sequences": draw.sample("abcdefghijklmnopqrstuvwxyz", 6),
        "cache_control": {"type": "ephemeral"},
        "stream": True,
    }
    return GREEDY | {"messages": messages} | {name: value for name, value in options.items() if draw.random() < 0.5}


def prompt_tokens(message):
    return message["usage"]["input_tokens"] + cached(message)


def cached(message):
    return message["usage"]["cache_read_input_tokens"]


def test_a_message_has_the_prompt_the_answer_and_the_hits_of_the_engine_alone(tmp_path):
    with both(tmp_path, *ONE_SLOT, "--chat-template", SHOWS_EVERYTHING) as (stack, alone):
        for seed in seeds(40):
            body = random_message(seed)
            reply = send(stack.gateway, ROUTE, body)
            ours = message_of(reply)
            theirs = message_of(send(alone, ROUTE, body))
            if LLAMA_BUILD == "oldest":
                theirs["stop_sequence"] = None  # Its chat completions do not say what has stopped them.
            elif theirs["stop_sequence"]:
                theirs["stop_reason"] = "stop_sequence"  # The engine says end_turn, unlike Anthropic.
            for field in ("content", "model", "stop_reason", "stop_sequence"):
                assert ours[field] == theirs[field], seed
            counted = send(stack.gateway, f"{ROUTE}/count_tokens", body).json["input_tokens"]
            assert prompt_tokens(ours) == prompt_tokens(theirs) == counted and cached(ours) >= cached(theirs), seed
            assert all(prompt_tokens(start["message"]) == counted for start in reply.events[:1] if ours["content"])
            assert cached(message_of(send(stack.engine, ROUTE, body))) == counted - 1, f"{seed}: the tokens differ"


@pytest.mark.parametrize("kind", ["plain", "hybrid"])
def test_each_route_finds_its_tenants_cache_after_a_restart(tmp_path, kind):
    flags = ["--tokens-file", tmp_path / "tokens"]
    ada, bob = ({"x-api-key": token(flags[1], name)} for name in ("ada", "bob"))

    def hits(key):
        for route in (ROUTE, "/chat/completions", "/completion", "/completions"):
            prompt = text(route, 600)
            is_chat = route in (ROUTE, "/chat/completions")
            body = {"messages": [{"role": "user", "content": prompt}]} if is_chat else {"prompt": prompt}
            reply = send(stack.gateway, route, GREEDY | body, key).json
            yield cached(reply) if route == ROUTE else reply["timings"]["cache_n"]

    with Stack(write_model(tmp_path / "model.gguf", kind), ONE_SLOT, flags, flags) as stack:
        assert max(hits(ada)) < 32
        stack.restart_engine()
        for own, other in zip(hits(ada), hits(bob), strict=True):
            assert own >= 570 and other < 32


def test_the_web_ui_and_the_other_routes_answer_as_without_the_gateway(tmp_path):
    with both(tmp_path, *ONE_SLOT, "--metrics") as (stack, alone):
        form = b'--x\r\nContent-Disposition: form-data; name="file"; filename="a.wav"\r\n\r\n\xff\r\n--x--\r\n'
        pages = ("/", "/index.html", "/bundle.js", "/bundle.css", "/v1/health", "/lora-adapters", "/nothing")
        for request in [
            *((page, None, {"Accept-Encoding": "gzip"}) for page in pages),
            ("/", None, {"Accept-Encoding": "gzip"}, "HEAD"),
            ("/tokenize", {"content": "é", "with_pieces": True}),
            ("/detokenize", {"tokens": [70, 71]}),
            ("/apply-template", {"messages": [{"role": "user", "content": "hi"}]}),
            ("/lora-adapters", []),
            ("/embedding", {"content": "hi"}),
            ("/v1/audio/transcriptions", form, {"Content-Type": "multipart/form-data; boundary=x"}),
        ]:
            ours = send(stack.gateway, *request)
            theirs = send(alone, *request)
            assert (ours.start, ours.body) == (theirs.start, theirs.body), request
            for name, value in theirs.headers.items():
                assert name.startswith(("Keep-Alive", "Connection", "Access-Control")) or ours.headers[name] == value
        assert send(stack.gateway, "/props").json == send(stack.engine, "/props").json
        assert b"llamacpp:prompt_tokens_total" in send(stack.gateway, "/metrics").body
        assert send(stack.gateway, "/responses", {"input": "hi", "max_output_tokens": 2}).json["object"] == "response"


def test_an_editor_keeps_its_hits_and_their_moved_chunks_are_never_stored(tmp_path):
    with both(tmp_path, "--parallel", "2", "--ctx-size", "4096", "--cache-reuse", "16") as (stack, alone):
        lines = [text(seed, 60) for seed in range(20)]
        for first, last in [(0, 8), (0, 9), (1, 10), (3, 11)]:
            prefix = text("head", 100) + "".join(lines[first:last])
            body = GREEDY | {"input_prefix": prefix, "input_suffix": "end", "prompt": "x"}
            ours, theirs = (send(program, "/infill", body).json for program in (stack.gateway, alone))
            assert (ours["content"], ours["timings"]["cache_n"]) == (theirs["content"], theirs["timings"]["cache_n"])
        assert ours["timings"]["cache_n"] > 400
        same = GREEDY | {"prompt": ours["prompt"]}
        assert send(alone, "/completion", same).json["timings"]["cache_n"] > 400
        assert send(stack.gateway, "/completion", same).json["timings"]["cache_n"] <= 101
