"""Where the states of windows and recurrent layers are stored, what they cost, and what the engine computes from them."""

import pytest
from llama_stack import ONE_SLOT, Stack, ask, computed_by, continued, opening, text
from programs import LLAMA_BUILD, LlamaServer
from tiny_models import Size, write_model

pytestmark = pytest.mark.llama

FLAGS = ("--parallel", "1", "--ctx-size", "4096", "--metrics")
# A question with the tokens of the template behind it.
QUESTION_TOKENS = 40 + 13
BLOCK = 32


def about_the_document(number):
    return opening(text(1, 300), text(2, 3000) + str(number) + text(number, 39))


def work_for(stack, messages):
    """Returns the answer, and checks its `cached_tokens` against the engine's own count."""
    stack.wait_for_log("the KV cache is in namespace")
    before = computed_by(stack.engine)
    answer = ask(stack.gateway, messages)
    computed = computed_by(stack.engine) - before
    # The oldest build drops its checkpoints before a restore only if it computes a token.
    assert 0 <= computed - (answer.prompt_tokens - answer.cached_tokens) <= (LLAMA_BUILD == "oldest")
    return answer, computed


def stored_bytes(stack):
    stack.stop_gateway()
    stack.gateway.start()
    return sum(each["dram_bytes"] for each in stack.server.ctl("namespace", "list")["namespaces"])


@pytest.mark.parametrize("forgets_the_first", [False, True])
@pytest.mark.parametrize("kind", ["plain", "window", "hybrid"])
def test_the_third_question_on_a_document_hits_after_a_restart(tmp_path, kind, forgets_the_first):
    with Stack(write_model(tmp_path / "model.gguf", kind), FLAGS) as stack:
        assert work_for(stack, about_the_document(1))[0].cached_tokens == 0
        if forgets_the_first:
            stack.restart_engine()
        work_for(stack, about_the_document(2))
        stack.restart_engine()
        answer, computed = work_for(stack, about_the_document(3))
        print(f"{kind}: {computed} tokens computed for a question of {QUESTION_TOKENS}")
        assert computed <= QUESTION_TOKENS + BLOCK
        answer.assert_computed_like(ask(stack.engine, about_the_document(3), cache_prompt=False))


@pytest.mark.parametrize("kind", ["window", "hybrid"])
def test_the_checkpoints_of_the_engine_still_hit_after_another_chat(tmp_path, kind):
    model = write_model(tmp_path / "model.gguf", kind)
    chats = [about_the_document(1), opening("Be brief.", text(5, 200)), about_the_document(2), about_the_document(3)]
    with LlamaServer(*FLAGS, model=model) as alone, Stack(model, FLAGS) as stack:
        for chat in chats:
            expected = ask(alone, chat)
            (answer, _) = work_for(stack, chat)
            assert answer.cached_tokens >= expected.cached_tokens
            answer.assert_computed_like(expected)


@pytest.mark.parametrize("kind", ["window", "hybrid", "recurrent"])
def test_a_late_turn_stores_no_more_than_an_early_one(tmp_path, kind):
    messages = opening(text(1, 300), "Hello")
    sizes = {}
    with Stack(write_model(tmp_path / "model.gguf", kind), FLAGS) as stack:
        for turn in range(1, 21):
            # Each turn adds three blocks, so that all have ends of the same size.
            messages = continued(messages, ask(stack.gateway, messages), text(turn, 63))
            if turn in (1, 2, 19, 20):
                sizes[turn] = stored_bytes(stack)
    early = sizes[2] - sizes[1]
    late = sizes[20] - sizes[19]
    print(f"{kind}: turn 2 stores {early} bytes, and turn 20 {late}")
    assert 0 < late <= 1.2 * early


@pytest.mark.parametrize("flags", [(), ("--swa-full",)])
def test_a_long_prompt_stores_little_beyond_its_full_attention_layers(tmp_path, flags):
    # As in Gemma 3, one layer in six has full attention.
    window = "gemma3.attention.sliding_window=int:128,gemma3.attention.sliding_window_pattern=int:6"
    model = write_model(tmp_path / "model.gguf", "window", size=Size(128, 2, 6))
    messages = opening("Hi.", text(1, 3950))
    with Stack(model, (*FLAGS, "--override-kv", window, *flags)) as stack:
        first = ask(stack.gateway, messages)
        ratio = stored_bytes(stack) / (first.slot_tokens * 256)
        print(f"{flags}: {ratio:.2f} times the bytes of the full-attention layers")
        assert 1 < ratio <= 1.3
        stack.restart_engine()
        assert ask(stack.gateway, continued(messages, first)).cached_tokens == first.slot_tokens


def test_a_window_that_is_not_full_yet_is_continued(tmp_path):
    flags = (*ONE_SLOT, "--override-kv", "gemma3.attention.sliding_window=int:512")
    messages = opening("Hi.", text(1, 300))
    with Stack(write_model(tmp_path / "model.gguf", "window"), flags) as stack:
        first = ask(stack.gateway, messages)
        stack.restart_engine()
        answer = ask(stack.gateway, continued(messages, first))
        assert answer.cached_tokens == first.slot_tokens
        answer.assert_computed_like(ask(stack.engine, continued(messages, first), cache_prompt=False))


def test_a_branch_within_the_first_window_gets_a_state(tmp_path):
    flags = (*ONE_SLOT, "--override-kv", "gemma3.attention.sliding_window=int:512")
    chats = [opening("Hi.", text(1, 400) + str(n) + text(n, 700)) for n in range(3)]
    with Stack(write_model(tmp_path / "model.gguf", "window"), flags) as stack:
        for chat in chats:
            stack.restart_engine()
            answer = ask(stack.gateway, chat)
        assert answer.cached_tokens > 400
        answer.assert_computed_like(ask(stack.engine, chat, cache_prompt=False))


@pytest.mark.parametrize("returns_from", ["KVKeep", "RAM"])
def test_a_window_is_not_cut_before_the_cells_that_were_loaded(tmp_path, returns_from):
    original, edited = ([opening("Be brief.", text(n, 500) + text(end, 25)) for n in range(3)] for end in (7, 8))
    with Stack(write_model(tmp_path / "model.gguf", "window"), (*ONE_SLOT, "--swa-full")) as stack:
        for chat in original:
            ask(stack.gateway, chat)
        if returns_from == "KVKeep":
            stack.restart_engine()
        answers = []
        for chat, edit in zip(original, edited, strict=True):
            assert ask(stack.gateway, chat).cached_tokens > 500
            answers.append(ask(stack.gateway, edit))
        for edit, answer in zip(edited, answers, strict=True):
            answer.assert_computed_like(ask(stack.engine, edit, cache_prompt=False))
