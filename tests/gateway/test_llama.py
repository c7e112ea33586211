"""What llama-server finds in KVKeep after a restart, with each kind of KV cache."""

from concurrent.futures import ThreadPoolExecutor

import gguf
import pytest
from llama_stack import ANSWER_TOKENS, ONE_SLOT, Stack, ask, computed_by, continued, opening, text
from programs import LlamaServer, Server, eventually, http
from tiny_models import TEMPLATE, write_model

pytestmark = pytest.mark.llama

SYSTEM = text(1, 700)
QUESTION = opening(SYSTEM, "Who is there?")
THREE_SLOTS = ("--parallel", "3", "--ctx-size", "6144")


@pytest.fixture
def plain(tmp_path):
    return write_model(tmp_path / "plain.gguf")


@pytest.mark.parametrize(
    ("kind", "flags"),
    [
        ("plain", ""),
        ("plain", "--flash-attn off"),
        ("plain", "--cache-type-k q8_0 --cache-type-v q8_0"),
        ("plain", "--cache-type-k q4_0 --cache-type-v q4_0"),
        ("mrope", ""),
        ("window", ""),
        ("window", "--ctx-checkpoints 0"),
        ("window", "--flash-attn off --swa-full"),
        ("hybrid", ""),
        ("recurrent", ""),
    ],
)
def test_after_a_restart_the_engine_answers_as_from_its_own_cache(tmp_path, kind, flags):
    model = write_model(tmp_path / "model.gguf", kind)
    flags = (*ONE_SLOT, "--metrics", *flags.split())
    sibling = opening(SYSTEM, "Is anybody at home?")
    with LlamaServer(*flags, model=model) as alone:
        first = ask(alone, QUESTION)
        second = ask(alone, continued(QUESTION, first))
        branch = ask(alone, sibling)
    assert second.cached_tokens == first.slot_tokens

    with Stack(model, flags) as stack:
        assert ask(stack.gateway, QUESTION).text == first.text
        stack.restart_engine()
        ask(stack.gateway, continued(QUESTION, first)).assert_continues_like(second)
        stack.restart_engine()
        stack.wait_for_log("the KV cache is in namespace")
        before = computed_by(stack.engine)
        answer = ask(stack.gateway, sibling)
        assert answer.cached_tokens >= 0.95 * len(SYSTEM)
        assert computed_by(stack.engine) - before < 64, "the system prompt was computed"
        if "--cache-type-k" not in flags:
            answer.assert_computed_like(branch)
        assert (stack.stop_gateway(), stack.slot_files()) == ([], [])


@pytest.mark.parametrize(("kind", "flags"), [("plain", "--flash-attn off"), ("window", "")])
def test_a_kv_cache_with_nan_is_not_stored(tmp_path, kind, flags):
    model = write_model(tmp_path / "model.gguf", kind)
    embeddings = next(each for each in gguf.GGUFReader(model, "r+").tensors if each.name == "token_embd.weight")
    embeddings.data[ord("\t")] = float("nan")
    body = {"messages": opening("\t" + SYSTEM, "Who is there?"), "max_tokens": 1, "temperature": 0}
    with Stack(model, (*ONE_SLOT, *flags.split())) as stack:
        stack.wait_for_log("the KV cache is in namespace")
        http(f"{stack.gateway.url.removesuffix('/v1')}/v1/chat/completions", body)
        assert any("NaN or infinity" in line for line in stack.stop_gateway())
        assert list(stack.namespaces().values()) == [0]


def test_a_template_that_rewrites_the_answer_continues_from_the_state_before_it(tmp_path):
    with Stack(write_model(tmp_path / "model.gguf", "hybrid")) as stack:
        messages = opening("Be brief.", text(2, 600))
        first = ask(stack.gateway, messages)
        stack.restart_engine()
        second = ask(stack.gateway, continued(messages, first._replace(text="Without its reasoning.")))
        assert first.prompt_tokens - 4 == second.cached_tokens


def test_a_restored_slot_does_not_return_to_a_checkpoint_of_its_former_conversation(tmp_path):
    long = opening("Be brief.", text(3, 200))
    short = opening("Be kind.", text(4, 120))
    with Stack(write_model(tmp_path / "model.gguf", "recurrent"), (*ONE_SLOT, "--cache-ram", "0")) as stack:
        first = ask(stack.gateway, long)
        ask(stack.gateway, short)
        assert ask(stack.gateway, continued(long, first)).cached_tokens == first.slot_tokens
        edited = opening("Be brief.", long[1]["content"][:-20] + " or not?")
        answer = ask(stack.gateway, edited)
        assert answer.cached_tokens == 0
        answer.assert_computed_like(ask(stack.engine, edited, cache_prompt=False))


@pytest.mark.parametrize("flags", [THREE_SLOTS, ("--ctx-size", "4096", "--cache-ram", "0")], ids=["own", "unified"])
def test_concurrent_conversations_continue_in_an_engine_with_other_slots(plain, flags):
    chats = [opening(text(n, 300 + 50 * n), "Why?") for n in range(5)]
    with Stack(plain, flags) as stack, ThreadPoolExecutor(5) as pool:
        answers = list(pool.map(lambda chat: ask(stack.gateway, chat), chats))
        chats = [continued(*turn) for turn in zip(chats, answers, strict=True)]
        answers = list(pool.map(lambda chat: ask(stack.gateway, chat), chats))
        stack.restart_engine("--parallel", "2", "--ctx-size", "4096")
        chats = [continued(*turn) for turn in zip(chats, answers, strict=True)]
        restored = list(pool.map(lambda chat: ask(stack.gateway, chat), chats))
        assert [answer.cached_tokens for answer in restored] == [answer.slot_tokens for answer in answers]
        for chat, answer in zip(chats, restored, strict=True):
            answer.assert_computed_like(ask(stack.engine, chat, cache_prompt=False))


def test_conversations_take_turns_in_an_engine_with_default_slots(plain):
    chats = [opening(text(n, 1200), "Why?") for n in range(3)]
    with Stack(plain, ("--ctx-size", "2048")) as stack:
        answers = [ask(stack.gateway, chat) for chat in chats]
        for chat, answer in zip(chats, answers, strict=True):
            assert ask(stack.gateway, continued(chat, answer)).cached_tokens == answer.slot_tokens


def test_a_named_tool_keeps_the_hits_of_the_prompt(plain):
    template = "{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}" + TEMPLATE
    tools = [{"type": "function", "name": name} for name in ("read", "write")]
    with Stack(plain, (*ONE_SLOT, "--chat-template", template)) as stack:
        for choice in ("auto", tools[1]):
            body = {"input": SYSTEM, "tools": tools, "tool_choice": choice, "max_output_tokens": 4, "temperature": 0}
            usage = http(f"{stack.gateway.url}/responses", body)[1]["usage"]
        assert usage["input_tokens_details"]["cached_tokens"] == usage["input_tokens"] - 1


def test_conversations_store_their_system_prompt_once(plain):
    with Stack(plain) as stack:
        answers = [ask(stack.gateway, opening(SYSTEM, f"{n} is my question.")) for n in range(5)]
        stack.stop_gateway()
        shared = len(SYSTEM) // 32
        assert shared < stack.namespaces()["plain"] <= shared + 5 * (answers[0].slot_tokens // 32 - shared + 1)


def test_completions_share_blocks_between_text_and_token_ids(plain):
    def complete(prompt):
        return http(f"{stack.gateway.url}/completions", {"prompt": prompt, "max_tokens": 1})[1]["timings"]["cache_n"]

    with Stack(plain) as stack:
        assert complete(SYSTEM) < 32
        stack.restart_engine()
        assert complete(list(f"{SYSTEM} Go on.".encode())) == len(SYSTEM)


@pytest.mark.parametrize(
    ("kind", "durability"),
    [("plain", "durable"), ("window", "durable"), ("hybrid", "durable"), ("hybrid", "persistent")],
)
def test_a_conversation_survives_the_loss_of_all_memory_and_is_deleted_with_its_cache(tmp_path, kind, durability):
    def say(words):
        with stack.gateway.client() as client:
            fields = {"model": "m", "temperature": 0, "max_output_tokens": 16, "instructions": SYSTEM}
            return client.responses.create(conversation=conversation, input=words, **fields).usage

    def sessions():
        return stack.server.ctl("session", "list", "--namespace", "model")["sessions"]

    with Stack(write_model(tmp_path / "model.gguf", kind), gateway_flags=[f"--{durability}"]) as stack:
        conversation = stack.gateway.client().conversations.create().id
        say("Hello.")
        before = say("How are you?")
        stack.stop_gateway()
        assert [(each["tokens"], each["durability"]) for each in sessions()] == [(before.total_tokens - 1, durability)]
        stack.server.lose_memory()
        stack.engine.restart()
        stack.server.start()
        stack.gateway.start()
        assert say("Still there?").input_tokens_details.cached_tokens == before.total_tokens - 1
        stack.gateway.client().conversations.delete(conversation)
        assert stack.stop_gateway() == []
        assert sessions() == []


def test_a_client_that_leaves_frees_its_slot_and_keeps_its_prompt(plain):
    with Stack(plain) as stack, stack.gateway.client() as client:
        with client.chat.completions.create(model="m", messages=QUESTION, max_tokens=1200, stream=True) as stream:
            next(iter(stream))
        assert len(ask(stack.gateway, opening("Be brief.", "Hello?")).text) == ANSWER_TOKENS
        stack.restart_engine()
        assert ask(stack.gateway, QUESTION).cached_tokens >= len(SYSTEM)


def test_an_engine_continues_a_conversation_from_another_node_of_a_cluster(tmp_path):
    (tmp_path / "secret").write_text(text(5, 64).encode().hex())
    (tmp_path / "secret").chmod(0o600)
    flags = ["--node-secret", tmp_path / "secret", "--nodes-listen", "{host}:7073", "--node-name"]
    (tmp_path / "config").write_text("[cluster]\nlookup_timeout_ms = 10000\n")
    flags = ["--config", tmp_path / "config", *flags]
    with (
        Stack(write_model(tmp_path / "model.gguf", "hybrid"), server_flags=[*flags, "a"]) as stack,
        Server(*flags, "b", "--join", f"{stack.server.host}:7073") as other,
    ):
        first = ask(stack.gateway, QUESTION)
        stack.stop_gateway()
        stack.engine.restart()
        eventually(lambda: other.ctl("node", "show", 1)["advertised_prefixes"] == stack.namespaces()["model"])
        answer = ask(stack.add_gateway(endpoint=other.tcp), continued(QUESTION, first))
        assert answer.cached_tokens == first.slot_tokens


def test_the_hit_rate_leaves_out_what_the_slot_has(plain):
    with Stack(plain, gateway_flags=("--lookup-timeout", "20s")) as stack:
        stack.wait_for_log("the KV cache is in namespace")
        ask(stack.gateway, QUESTION)
        stack.restart_engine()
        stack.wait_for_log("the KV cache is in namespace")
        restored = ask(stack.gateway, QUESTION).cached_tokens // 32 * 32
        for _ in range(3):
            ask(stack.gateway, QUESTION)
        ask(stack.gateway, opening(text(2, 100), "And now?"))
        eventually(lambda: stack.server.ctl("status")["benefit"]["lookups"] >= 3)
        benefit = stack.server.ctl("status")["benefit"]
        assert restored > 0 and (benefit["lookups"], benefit["found_tokens"]) == (3, restored)
