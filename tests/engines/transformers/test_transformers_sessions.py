"""`PrefixStore.save` stores whole conversations in sessions, which are durable when it returns."""

import array
import tarfile
import time

import pytest
import torch
from harness import Server, free_port, wait_until
from kvkeep.connectors.transformers import PrefixStore, SessionNotSaved
from test_transformers import BOUND, cold, is_ready, model_of, prompt
from transformers import DynamicCache


@pytest.fixture(scope="module")
def model():
    return model_of(seed=1)


@pytest.fixture
def server(tmp_path):
    server = Server(tmp_path / "data", dram="64MiB", nvme="256MiB").start()
    yield server
    server.close()


@pytest.fixture
def connect(model, request):
    def make(server, **options):
        store = PrefixStore(model, server.endpoint, **options)
        request.addfinalizer(store.close)
        wait_until(lambda: is_ready(store), 30, "the namespace is ready")
        return store

    return make


def cache_of(model, tokens):
    """Returns a cache of 2 KiB for each token, with random bytes that do not compress."""
    cache = DynamicCache(config=model.config)
    for layer in range(4):
        states = torch.randint(-30000, 30000, (2, 1, 4, tokens, 32), dtype=torch.int16)
        states[states.view(torch.bfloat16).isfinite().logical_not()] = 0
        cache.update(*states.view(torch.bfloat16), layer)
    return cache


def lengths(server):
    return [(each["blocks"], each["tokens"]) for each in server.ctl("session", "list")["sessions"]]


def token_ids(store, session="ada"):
    return list(store.namespace.sessions.tokens(session).ids)


@pytest.mark.parametrize(
    ("options", "durability"),
    [
        ({"durable_sessions": True}, "durable"),
        ({"durability": "durable"}, "durable"),
        ({"persistent_sessions": True}, "persistent"),
    ],
    ids=["sessions", "all", "persistent"],
)
def test_a_session_survives_a_power_cut_right_after_save(server, connect, model, options, durability):
    store = connect(server, **options)
    out = model.generate(prompt(1, 250), min_new_tokens=20, max_new_tokens=20, return_dict_in_generate=True)
    assert store.save(out.sequences, out.past_key_values, session="ada") == 256
    server.lose_power()
    later = connect(server.start())
    assert later.namespace.sessions.get("ada").durability == durability
    assert lengths(server) == [(4, 270)]
    assert token_ids(later) == out.sequences[0].tolist()
    cache, tokens = later.restore(out.sequences)
    assert tokens == 256
    for mine, theirs in zip(cache.layers, out.past_key_values.layers, strict=True):
        assert torch.equal(mine.keys, theirs.keys[:, :, :256]) and torch.equal(mine.values, theirs.values[:, :, :256])


def test_a_session_grows_from_less_than_a_block_and_is_cached_by_default(server, connect, model):
    store = connect(server)
    ids = prompt(2, 200)
    for end in (10, 64, 200):
        assert store.save(ids[:, :end], cold(model, ids[:, :end])[1], session="ada", check=True) == end // 64 * 64
        assert lengths(server) == [(end // 64, end)]
    assert store.namespace.sessions.get("ada").durability == "cached"
    store.save(ids, cold(model, ids)[1])
    assert len(lengths(server)) == 1


def test_a_diverging_prompt_makes_a_branch_unless_it_replaces(server, connect, model):
    store = connect(server, durable_sessions=True)
    first = prompt(3, 200)
    second, third = (torch.cat([first[:, :100], prompt(seed, 50)], 1) for seed in (4, 5))
    for ids, replace in ((first, False), (second, False), (third, True)):
        store.save(ids, cold(model, ids)[1], session="ada", replace=replace, check=True)
        assert token_ids(store) == ids[0].tolist()
    (branch,) = store.namespace.sessions.branches("ada")
    assert (branch.blocks, token_ids(store, branch.id)) == (3, first[0].tolist())


def test_a_session_is_exported_and_deleted_by_its_id(server, connect, model, tmp_path):
    store = connect(server, durable_sessions=True)
    ids = prompt(6, 200)
    store.save(ids, cold(model, ids)[1], session="ada")
    server.ctl("session", "export", "ada", str(tmp_path / "ada"))
    with tarfile.open(tmp_path / "ada") as file:
        (name,) = (name for name in file.getnames() if "tokens" in name)
        assert array.array("I", file.extractfile(name).read()).tolist() == ids[0].tolist()
    server.ctl("session", "delete", "--yes", "ada")
    assert lengths(server) == []
    server.ctl("fsck", "--collect-garbage")
    wait_until(lambda: server.total("kvkeep_gc_collected_blocks_total") >= 3, 10, "the blocks are no longer durable")


def test_a_durable_session_can_be_larger_than_dram(server, connect, model):
    store = connect(server, durable_sessions=True)
    ids = prompt(7, 64_001)
    assert store.save(ids, cache_of(model, 64_000), session="ada", check=True) == 64_000
    server.lose_power()
    assert connect(server.start()).restore(ids)[1] == 64_000


def test_durable_sessions_do_not_make_other_blocks_durable(tmp_path, connect, model, request):
    """A server without NVMe refuses everything that is durable."""
    server = Server(tmp_path / "data", dram="64MiB", nvme="off").start()
    request.addfinalizer(server.close)
    store = connect(server, durable_sessions=True)
    ids = prompt(8, 200)
    assert store.save(ids, cold(model, ids)[1]) == 192
    with pytest.raises(SessionNotSaved, match="session ada was not saved"):
        store.save(ids, cold(model, ids)[1], session="ada", check=True)


def test_token_ids_are_stored_when_blocks_cannot_be_shared(server, connect, model, monkeypatch):
    store = connect(server, durable_sessions=True)
    ids = prompt(14, 200)
    _, cache = cold(model, ids[:, :100])
    with torch.no_grad():
        model(ids[:, 100:], past_key_values=cache, position_ids=torch.arange(500, 600)[None])
    assert store.save(ids, cache, session="ada", check=True) == 64
    monkeypatch.setattr(model.config, "attention_dropout", 0.5)
    try:
        assert store.save(ids, cold(model.train(), ids)[1], session="bob", check=True) == 0
    finally:
        model.eval()
    assert lengths(server) == [(1, 200), (0, 200)]


@pytest.mark.parametrize("tokens", [10, 200])
@pytest.mark.parametrize("failure", ["kill", "pause"])
def test_an_unreachable_server_is_reported_quickly_and_the_next_save_catches_up(
    server, connect, model, caplog, failure, tokens
):
    store = connect(server, durable_sessions=True)
    ids = prompt(15, tokens)
    _, cache = cold(model, ids)
    getattr(server, failure)()
    started = time.monotonic()
    assert store.save(ids, cache, session="ada") == 0
    assert "session ada was not saved" in caplog.text
    with pytest.raises(SessionNotSaved, match="session ada was not saved"):
        store.save(ids, cache, session="ada", check=True)
    assert time.monotonic() - started < BOUND
    server.start() if failure == "kill" else server.resume()

    def is_saved():
        store.save(ids, cache, session="ada")
        return lengths(server) == [(tokens // 64, tokens)]

    wait_until(is_saved, 30, "the session is saved")


def test_a_session_fails_without_any_server(tmp_path, model):
    ids = prompt(16, 100)
    with PrefixStore(model, f"unix:{tmp_path}/nobody.sock") as store:
        with pytest.raises(SessionNotSaved, match="not connected"):
            store.save(ids, cold(model, ids)[1], session="ada", check=True)
        with pytest.raises(ValueError, match="also pass session"):
            store.save(ids, cold(model, ids)[1], check=True)


def test_a_full_server_is_reported(server, connect, model):
    store = connect(server, durability="durable")
    with pytest.raises(SessionNotSaved, match=r"has all token ids, but the last \d+ of 2187 blocks.* is full"):
        store.save(prompt(17, 140_000), cache_of(model, 140_000), session="ada", check=True)
    assert len(token_ids(store)) == 140_000


def test_missing_blocks_are_reported(server, connect, model):
    """The conversation is larger than DRAM and NVMe together."""
    store = connect(server)
    with pytest.raises(SessionNotSaved, match=r"has all token ids, but the last \d+ of 2812 blocks"):
        store.save(prompt(20, 180_000), cache_of(model, 180_000), session="ada", check=True)
    assert len(token_ids(store)) == 180_000


def test_an_invalid_token_id_after_the_cache_fails_only_the_session(server, connect, model, caplog):
    store = connect(server)
    ids = prompt(18, 100)
    assert store.save([*ids[0].tolist(), -100], cold(model, ids)[1], session="ada") == 64
    assert "session ada was not saved" in caplog.text


def test_a_session_gets_blocks_that_only_another_node_had(tmp_path, connect, model, request):
    secret = tmp_path / "secret"
    config = tmp_path / "kvkeep.toml"
    ports = [free_port(), free_port()]
    nodes = []
    secret.write_text("the secret of these two test nodes")
    secret.chmod(0o600)
    config.write_text("[cluster]\nlookup_timeout_ms = 1000\n")
    for name, port in zip("ab", ports, strict=True):
        settings = {"KVKEEP_CONFIG": str(config), "KVKEEP_NODE_SECRET": str(secret), "KVKEEP_NODE_NAME": name}
        settings |= {"KVKEEP_NODES_LISTEN": f"127.0.0.1:{port}"}
        settings |= {"KVKEEP_JOIN": f"127.0.0.1:{ports[0]}"} if nodes else {}
        nodes.append(Server(tmp_path / name, dram="64MiB", nvme="256MiB", **settings).start())
        request.addfinalizer(nodes[-1].close)
    first, second = (connect(node, durable_sessions=True) for node in nodes)
    ids = prompt(19, 200)
    _, cache = cold(model, ids)
    assert first.save(ids, cache) == 192
    keys = second._keys(ids[0].tolist(), 3)
    wait_until(lambda: second.namespace.lookup(keys).prefix_blocks == 3, 30, "the second node finds the blocks")
    second.save(ids, cache, session="ada", check=True)
    assert lengths(nodes[1]) == [(3, 200)]
