"""Engines continue a conversation whose session has left for a large archive, of which the server knows no block."""

import shutil

import pytest
import torch
from conftest import NEW_TOKENS
from harness import BLOCK, Engine, Server, connector, prompt, wait_until
from kvkeep.connectors.transformers import PrefixStore
from test_transformers import is_ready, model_of
from test_transformers import prompt as tensor_prompt

TURN = {"kvkeep": {"session": "conversation"}}


@pytest.fixture
def server(tmp_path):
    settings = "delay_ms = 100\nidle_ms = 1\nlisted_objects = 1\nlist_interval_ms = 3600000\nscan_objects = 1\n"
    config = tmp_path / "kvkeep.toml"
    config.write_text(f'[archive]\nurl = "{tmp_path}/archive"\n{settings}')
    server = Server(tmp_path / "kvkeep", KVKEEP_CONFIG=str(config)).start()
    yield server
    server.close()


def forget_everything(server, sessions):
    """Waits until the sessions have left, and replaces the server by an empty one."""

    def states():
        return [session["state"] for session in server.ctl("archive", "list")["archived_sessions"]]

    wait_until(lambda: states() == ["only_archived"] * sessions, 60, "the sessions leave")
    server.lose_power()
    shutil.rmtree(server.folder)
    server.start()
    wait_until(lambda: server.ctl("archive", "status").get("scanned_objects"), 60, "the archive counts as large")
    # The node forgets the page that it has scanned.
    wait_until(lambda: server.metrics()["kvkeep_archive_blocks"] == 0, 60, "no block is known")


def test_vllm_loads_the_blocks_of_an_idle_session(server, tmp_path):
    engine = Engine("small", connector(server.endpoint, durability="durable"), log=tmp_path / "engine.log")
    question = prompt(71, 600)
    stored = (600 + 20 - 1) // BLOCK
    try:
        engine.start().warm_up()
        answer = engine.generate(question, 20, kv_transfer_params=TURN)["tokens"]
        engine.generate(prompt(73, 100), 2, kv_transfer_params={"kvkeep": {"session": "other"}})
        forget_everything(server, 2)
        engine.close()
        # A new engine has not measured its speed, so it waits for the session although this model is fast.
        engine.start().warm_up()
        next_question = question + answer + prompt(72, 100)
        continued = engine.generate(next_question, NEW_TOKENS, kv_transfer_params=TURN)
        assert continued["cached"] == stored * BLOCK
        wait_until(lambda: server.ctl("session", "show", "conversation")["blocks"] > stored, 60, "the turn is saved")
        server.kill()
        engine.reset()
        computed = engine.generate(next_question, NEW_TOKENS)
        assert (computed["cached"], computed["tokens"]) == (0, continued["tokens"])
    finally:
        engine.close()


def test_transformers_loads_the_blocks_of_an_idle_session(server, request):
    model = model_of(seed=1)

    def connect():
        store = PrefixStore(model, server.endpoint, durable_sessions=True)
        request.addfinalizer(store.close)
        wait_until(lambda: is_ready(store), 30, "the namespace is ready")
        return store

    store = connect()
    for seed, session in enumerate(["other", "ada"]):
        out = model.generate(
            tensor_prompt(seed, 250), min_new_tokens=20, max_new_tokens=20, return_dict_in_generate=True
        )
        assert store.save(out.sequences, out.past_key_values, session=session) == 256
    store.close()
    forget_everything(server, 2)
    store = connect()
    assert store.restore(out.sequences)[1] == 0
    cache, tokens = store.restore(out.sequences, session="ada")
    assert tokens == 256
    assert torch.equal(cache.layers[0].keys, out.past_key_values.layers[0].keys[:, :, :256])
