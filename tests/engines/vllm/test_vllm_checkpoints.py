"""Windows and recurrent states are stored where prompts end or branch, and nowhere else."""

import pytest
from harness import BLOCK, connector, prompt, wait_until
from vllm_alone import in_engine, kinds

DOCUMENT = 3000
QUESTION = 200
GEMMA = {"num_hidden_layers": 6, "layer_types": ["sliding_attention"] * 5 + ["full_attention"]}
LAYER_BYTES = 2 * 2 * 32 * 4
"""For a token of the Gemma model, whose windows have 128 tokens."""


class Deployment:
    def __init__(self, kind, folder, server, is_durable=False, **arguments):
        transfer = connector(server.endpoint, namespace=kind, durable_sessions=is_durable, **in_engine.PATIENT)
        arguments |= {"max_model_len": 6144, "max_num_batched_tokens": 512}
        self._start = lambda: kinds.start(kind, folder, transfer, GEMMA if kind == "window" else None, **arguments)
        self.engine = self._start()
        self._server = server
        self.block = self.engine.call(in_engine.block_tokens)

    def restart(self):
        self.engine.kill()
        self.engine = self._start()

    def ask(self, tokens, answer=1, forgets=True, transfer=None, **fields):
        if forgets:
            assert self.engine.call(in_engine.control, "reset_prefix_cache", {}) is True
        params = {"max_tokens": answer, "ignore_eos": True, "extra_args": {"kv_transfer_params": transfer}}
        return self.engine.call(in_engine.serve, [{"tokens": tokens, "params": params, **fields}])[0][0][0]

    def count(self, name):
        return self.engine.call(in_engine.counters)[name]

    def stored_bytes(self):
        return self._server.status()["counters"]["kvkeep_put_bytes_total"]

    def whole(self, tokens):
        return tokens // self.block * self.block


@pytest.fixture(scope="module")
def deployments(folder, server):
    started = {}
    yield lambda kind: started.get(kind) or started.setdefault(kind, Deployment(kind, folder, server))
    for each in started.values():
        each.engine.kill()


@pytest.mark.parametrize("kind", ["full", "window", "gated delta"])
def test_the_third_question_hits_although_the_engine_has_forgotten_the_others(deployments, kind):
    vllm = deployments(kind)
    (first, second, third) = (prompt(1, DOCUMENT) + prompt(n, QUESTION) for n in (2, 3, 4))
    vllm.ask(first), vllm.ask(second)
    vllm.restart()
    loaded = vllm.ask(third, 8)
    print(f"\n{kind}: {len(third) - loaded.cached} tokens computed, with blocks of {vllm.block}")
    *_, own = (vllm.ask(each, 8, forgets=False, cache_salt="own cache") for each in (first, second, third))
    assert (loaded.cached, loaded.tokens) == (vllm.whole(DOCUMENT), own.tokens)


@pytest.mark.parametrize("kind", ["full", "window", "gated delta"])
def test_turn_20_stores_as_much_as_turn_2(deployments, kind):
    vllm = deployments(kind)
    chat = []
    stored = []
    for turn in range(20):
        before = vllm.stored_bytes()
        known = len(chat)
        chat += prompt(100 + turn, 2 * vllm.block - 4)
        answer = vllm.ask(chat, 4)
        assert answer.cached >= known - vllm.block
        chat += answer.tokens
        stored.append(vllm.stored_bytes() - before)
    print(f"\n{kind}: turn 20 stores {stored[19] / stored[1]:.2f} times the bytes of turn 2")
    assert stored[19] <= 1.2 * stored[1]


def test_a_long_prompt_stores_little_more_than_its_full_attention(deployments):
    vllm = deployments("window")
    before = vllm.stored_bytes()
    vllm.ask(prompt(5, DOCUMENT))
    ratio = (vllm.stored_bytes() - before) / (vllm.whole(DOCUMENT) * LAYER_BYTES)
    print(f"\n{ratio:.2f} times the bytes of the layer with full attention")
    assert 1 < ratio <= 1.3


@pytest.mark.parametrize("end", [16 * BLOCK, 16 * BLOCK + 1])
def test_a_long_answer_stores_only_its_last_window_from_which_the_next_turn_continues(deployments, end):
    vllm = deployments("window")
    question = prompt(end, 250)
    before = vllm.stored_bytes()
    chat = question + vllm.ask(question, end - 250).tokens + prompt(6, 10)
    assert vllm.stored_bytes() - before == (vllm.whole(end - 1) + 2 * 5 * 128) * LAYER_BYTES
    loaded = vllm.ask(chat, 8)
    computed = vllm.ask(chat, 8, cache_salt="computed")
    assert (loaded.cached, loaded.tokens) == (vllm.whole(end - 1), computed.tokens)


def test_a_turn_hits_although_the_template_has_dropped_the_last_tokens_of_the_prompt(deployments):
    vllm = deployments("window")
    vllm.ask(prompt(7, 20 * BLOCK + 2))
    assert vllm.ask(prompt(7, 20 * BLOCK - 2) + prompt(8, 50)).cached == 19 * BLOCK


@pytest.mark.parametrize("kind", ["window", "gated delta"])
def test_a_limit_loads_up_to_the_last_checkpoint_within_it(deployments, kind):
    vllm = deployments(kind)
    vllm.ask(prompt(9, 300)), vllm.ask(prompt(9, 1200))
    assert vllm.ask(prompt(9, 1200), transfer={"max_load_tokens": 800}).cached == vllm.whole(300)
    assert not vllm.count("load_failures")


@pytest.mark.parametrize("kind", ["full", "window", "gated delta"])
def test_a_request_limits_what_is_saved_and_gets_a_checkpoint_there(deployments, kind):
    vllm = deployments(kind)
    tokens = prompt(30, 1200)
    before = vllm.stored_bytes()
    own = vllm.ask(tokens, 8, transfer={"max_offload_tokens": 0})
    assert vllm.stored_bytes() == before
    vllm.ask(tokens, 8, transfer={"max_offload_tokens": 700})
    assert vllm.ask(tokens, transfer={"max_offload_tokens": 0, "kv_load_tiers": []}).cached == 0
    loaded = vllm.ask(tokens, 8)
    assert (loaded.cached, loaded.tokens) == (vllm.whole(700), own.tokens)


@pytest.mark.parametrize("kind", ["window", "gated delta"])
def test_a_prompt_keeps_its_branches_in_the_store_and_in_vllms_cache(deployments, kind):
    vllm = deployments(kind)
    vllm.ask(prompt(10, 1300))
    # vLLM asks no connector about a prompt whose logprobs are wanted.
    assert vllm.engine.call(in_engine.control, "reset_prefix_cache", {})
    vllm.engine.call(in_engine.serve, [{"tokens": prompt(10, 300) + prompt(11, 300), "params": {"prompt_logprobs": 0}}])
    vllm.ask(prompt(10, 800) + prompt(12, 300), forgets=False)
    assert [vllm.ask(prompt(10, n) + prompt(13, 300)).cached for n in (300, 800)] == [vllm.whole(300), vllm.whole(800)]


def test_equal_prompts_wait_for_the_state_that_the_first_one_computes_after_its_load(deployments):
    vllm = deployments("gated delta")
    vllm.ask(prompt(17, 200)), vllm.ask(prompt(18, 2))
    answers, _ = vllm.engine.call(in_engine.serve, [{"tokens": prompt(17, 400)}] * 2)
    assert [each.cached for (each,) in answers] == [vllm.whole(200), vllm.whole(400)]


def test_a_retention_interval_adds_checkpoints(folder, server):
    vllm = Deployment("window", folder, server, prefix_cache_retention_interval=320)
    with vllm.engine:
        vllm.ask(prompt(14, 1500))
        assert vllm.ask(prompt(14, 800) + prompt(15, 50)).cached == 640


def test_a_durable_session_has_the_windows_of_its_end_after_an_edit(folder, server):
    vllm = Deployment("window", folder, server, is_durable=True)
    with vllm.engine:
        # The first turn has the windows of its prompt and of its answer, which overlap.
        for turn, (length, with_windows) in enumerate([(1240, 5), (600, 5 + 4)], 1):
            vllm.ask(prompt(16, length - 5) + prompt(turn, 5), 12, session_id="ada")
            wait_until(lambda turn=turn: vllm.count("sessions_appended") == turn, 60, "the session is saved", 0.2)
            # Each answer fills a block, and each turn has a part with its token ids.
            assert server.ctl("fsck")["durable_parts"] == 1240 // BLOCK + turn + 5 * with_windows + turn
