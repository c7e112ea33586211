"""What the adapter for LMCache shares with whom, beyond the table of changes (changes/with_lmcache.py)."""

import logging
import os

import pytest
import quick_engine
import torch
from changes import MISMATCH, Bench, released_package, variants, with_lmcache
from changes.in_vllm import ask, empty_own_cache
from changes.with_lmcache import WAY
from chunks import SHAPE, eventually, load, lookup, made, memory, object_keys, same, server, store, stored  # noqa: F401
from harness import Server, shared_memory, wait_until
from kvkeep.connectors.lmcache.tags import PRIVATE, Contents, ModelTag, SaltTag
from quick_engine import QuickEngine

HIT = 512
WEIGHTS = "a" * 32
CONFIGURATION = "b" * 32
OTHER = "c" * 32


@pytest.fixture
def bench(tmp_path, folder):
    own = Server(tmp_path / "kvkeep", dram="256MiB", nvme="off").start()
    yield Bench(own, tmp_path, folder)
    own.close()


@pytest.fixture
def warnings(caplog):
    """LMCache's loggers do not pass on their messages."""
    log = logging.getLogger("lmcache.kvkeep")
    log.addHandler(caplog.handler)
    yield caplog
    log.removeHandler(caplog.handler)


def test_the_adapter_warns_of_lmcaches_own_connector_before_any_request(made, warnings):  # noqa: F811
    made()
    assert warnings.text.count("LMCache's own connector can load stale blocks") == 1


# With a model.


def test_lmcaches_own_connector_keeps_its_chunks_across_the_upgrade(bench):
    released = {"connector": with_lmcache.THEIRS, "adapter_params": {"model_path": str(variants.SMALL)}}
    tokens = WAY.store(bench, package=released_package(bench.shared), **released)
    with WAY.engine(bench, **released) as upgraded:
        assert upgraded.call(ask) == (HIT, tokens)
    assert upgraded.log.read_text().count("KVKeepLMCacheConnector") == 1


def test_l1_keeps_configurations_and_resets_apart(bench):
    port = with_lmcache.free_port()
    lmcache = quick_engine.fork(
        target=with_lmcache.serve, args=(port, with_lmcache.adapter({"endpoint": bench.server.endpoint}))
    )

    def engine(name, **settings):
        log = bench.folder / f"{name}.log"
        transfer = with_lmcache.transfer([port])
        return QuickEngine(log, transfer, before=with_lmcache.prepare, environment=with_lmcache.ENVIRONMENT, **settings)

    try:
        with_lmcache.wait_for(port, lmcache)
        with engine("plain") as plain, engine("yarn", hf_overrides={"rope_parameters": variants.YARN}) as yarn:
            answers = [each.call(ask) for each in (plain, yarn)]
            assert [cached for cached, _ in answers] == [0, 0] and answers[0][1] != answers[1][1]
            for each, (_, tokens) in zip((plain, yarn), answers, strict=True):
                WAY.flush(bench, each)
                each.call(empty_own_cache)
                assert each.call(ask) == (HIT, tokens)
            WAY.flush(bench, plain)
            plain.call(empty_own_cache, connector=True)
            assert plain.call(ask)[0] == 0
    finally:
        left = shared_memory(lmcache.pid)
        lmcache.kill()
        lmcache.join()
        for path in left:
            path.unlink(missing_ok=True)


def test_an_engine_with_a_server_on_each_node_gets_its_own_heads_back(bench):
    nodes = {"servers": 2, "tensor_parallel_size": 2, "distributed_executor_backend": "mp"}
    tokens = WAY.store(bench, **nodes)
    with WAY.engine(bench, **nodes) as restarted:
        assert restarted.call(ask) == (HIT, tokens)
    assert MISMATCH not in restarted.log.read_text()


# Without a model.


def tagged(like, configuration=CONFIGURATION, weights=WEIGHTS, suffix=b"", salt="", contents=Contents.OPAQUE):
    model = str(ModelTag("local/small", configuration, contents))
    return object_keys(0, like=like, model=model, cache_salt=str(SaltTag.of(weights, suffix, salt)))


def values(seed):
    made_up = memory()
    made_up.tensor.copy_(torch.randn(SHAPE, generator=torch.Generator().manual_seed(seed)))
    return made_up


def status_of(adapter):
    [status] = adapter.report_status()["namespaces"].values()
    return status


def test_each_identity_has_objects_of_its_own(made):  # noqa: F811
    adapter = made(weights_id=None, namespace="identities")
    plain = object_keys(1)
    ways = [{}, {"configuration": OTHER}, {"weights": OTHER}, {"suffix": b"adapter1"}, {"weights": PRIVATE}]
    ways += [{"salt": "alice"}, {"salt": "a" * 128}, {"salt": "a" * 127 + "b"}, {"salt": "a/b"}]
    for n, way in enumerate(ways):
        assert lookup(adapter, tagged(plain, **way)) == [False]
        stored(adapter, tagged(plain, **way), [memory(n)])
    restarted = made(weights_id=None, namespace="identities")
    for n, way in enumerate(ways):
        into = [memory()]
        is_shared = way.get("weights") != PRIVATE
        assert load(restarted, tagged(plain, **way), into) == [is_shared]
        assert same(into, [memory(n)]) == is_shared


def test_a_client_cannot_name_an_identity_in_its_salt(made):  # noqa: F811
    adapter = made()
    keys = object_keys(1, cache_salt="alice")
    stored(adapter, keys, [memory(1)])
    assert lookup(adapter, object_keys(1, like=keys, cache_salt=str(SaltTag.of(WEIGHTS, b"", "alice")))) == [False]


def test_replaced_files_end_the_sharing_until_a_restart(made, tmp_path, warnings):  # noqa: F811
    model = variants.copy_of_small(tmp_path / "model")
    options = {"weights_id": None, "model_path": str(model), "namespace": "replaced"}
    running = made(**options)
    keys = object_keys(1)
    later = object_keys(1)
    stored(running, keys, [memory(1)])
    eventually(made(**options), keys)
    variants.change_rows(model, [100, 101, 102])
    wait_until(lambda: lookup(running, keys) == [False], 30, "the new files are noticed")
    # The engine that stores this can have either weights.
    stored(running, later, [memory(2)])
    assert lookup(running, later) == [True] and warnings.text.count("have changed") == 1
    restarted = made(**options)
    own = object_keys(1)
    stored(restarted, own, [memory(3)])
    assert lookup(restarted, keys + later + own) == [False, False, True]


def test_a_chown_of_the_files_only_pauses_the_sharing(made, tmp_path, warnings):  # noqa: F811
    model = variants.copy_of_small(tmp_path / "model")
    options = {"weights_id": None, "model_path": str(model), "namespace": "chown"}
    running = made(**options)
    keys = object_keys(1)
    stored(running, keys, [memory(1)])
    eventually(made(**options), keys)
    for path in model.iterdir():
        os.chown(path, -1, path.stat().st_gid)
    wait_until(lambda: lookup(running, keys) == [False], 30, "the change is noticed")
    wait_until(lambda: lookup(running, keys) == [True], 30, "the files were read again")
    assert "have changed" not in warnings.text


@pytest.mark.parametrize(("tolerance", "mismatches"), [(None, 1), (5.0, 0)])
def test_one_differing_layer_ends_loads_and_stores(made, warnings, tolerance, mismatches):  # noqa: F811
    keys = object_keys(1)
    other = values(1)
    stored(made(), keys, [values(1)])
    adapter = made(tolerance=tolerance)
    other.tensor[0, 3].neg_()
    stored(adapter, keys, [other])
    assert status_of(adapter)["mismatches"] == warnings.text.count(MISMATCH) == mismatches
    assert lookup(adapter, keys) == load(adapter, keys, [memory()]) == [not mismatches]
    assert store(adapter, object_keys(1), [other]).is_successful() == (not mismatches)


def test_rounding_gaps_and_opaque_objects_raise_no_alarm(made):  # noqa: F811
    keys = object_keys(1)
    rounded = values(1)
    with_gap = values(1)
    rounded.tensor.mul_(1.01)
    with_gap.tensor[:, :, :128].zero_()
    adapter = made()
    for each in (values(1), rounded, with_gap):
        stored(adapter, keys, [each])
    assert (status_of(adapter)["comparisons"], status_of(adapter)["mismatches"]) == (2, 0)
    hybrid = made(weights_id=None)
    for seed in (1, 2):
        stored(hybrid, tagged(keys), [values(seed)])
    assert (status_of(hybrid)["comparisons"], status_of(hybrid)["mismatches"]) == (0, 0)


def test_the_namespaces_of_former_engines_are_not_kept_open(made, monkeypatch):  # noqa: F811
    monkeypatch.setattr("kvkeep.connectors.lmcache.spaces.MAX_SPACES", 2)
    adapter = made(weights_id=None, namespace="many")
    plain = object_keys(1)
    for n in range(4):
        stored(adapter, tagged(plain, weights=str(n) * 32), [memory(n)])
    assert len(adapter.report_status()["namespaces"]) == 2
    eventually(adapter, tagged(plain, weights="0" * 32))
