"""What SGLang's backend shares with whom, beyond the table of changes (changes/with_sglang.py)."""

import ast
import dataclasses
import functools
import os

import pytest
import torch
from changes import MISMATCH, Bench, in_sglang, released_package, variants, with_sglang
from changes.with_sglang import LORA, SHORT, engine, write_adapter
from harness import Server
from kvkeep.connectors import versions
from kvkeep.connectors.sglang import engine as watched
from kvkeep.connectors.sglang import settings
from kvkeep.connectors.sglang.sharing import Sharing
from kvkeep.connectors.store import Calls
from pools import config, fill, indices, made, mha_pool, mla_pool, page_keys, same, server  # noqa: F401 (fixtures)
from quick_sglang import QuickSGLang, ask, control, describe, flush, wait_ready
from sglang.srt.mem_cache.hicache_storage import PoolName, PoolTransfer
from sglang.srt.mem_cache.memory_pool_host import DeepSeekV4PagedHostPool, LogicalHostPool
from sglang.srt.mem_cache.storage import StorageBackendFactory
from sglang.srt.runtime_context import get_context, get_flags, restore_context, snapshot_context
from sglang.srt.server_args import ServerArgs
from sources import source_of

HIT = 512


@pytest.fixture
def bench(tmp_path, folder):
    own = Server(tmp_path / "kvkeep", dram="256MiB", nvme="off").start()
    yield Bench(own, tmp_path, folder)
    own.close()


def classes_in(*paths):
    return [node for path in paths for node in ast.parse(path.read_text()).body if isinstance(node, ast.ClassDef)]


@pytest.mark.parametrize("version", versions.TESTED["sglang"])
def test_every_argument_is_in_the_identity_or_declared_harmless(version):
    source = source_of("sglang", version) / "sglang/srt"
    classes = classes_in(source / "server_args.py", *source.glob("arg_groups/fields/*.py"))
    fields = [node for each in classes if each.name != "PortArgs" for node in each.body]
    names = [node.target.id for node in fields if isinstance(node, ast.AnnAssign)]
    assert {"json_model_override_args", "attention_backend", "port"} <= set(names)
    assert settings.undeclared([*names, "of_tomorrow"]) == ["of_tomorrow"]


@pytest.mark.parametrize("version", versions.TESTED["sglang"])
def test_every_request_about_weights_is_watched_or_declared_harmless(version):
    harmless = [
        "InitWeightsSendGroupForRemoteInstanceReqInput",
        "SendWeightsToRemoteInstanceReqInput",
        "InitWeightsUpdateGroupReqInput",
        "DestroyWeightsUpdateGroupReqInput",
        "GetWeightsByNameReqInput",
    ]
    requests = [each.name for each in classes_in(source_of("sglang", version) / "sglang/srt/managers/io_struct.py")]
    found = {name for name in requests if "Weight" in name and name.endswith("ReqInput")}
    assert "UpdateWeightsFromTensorReqInput" in found
    assert found <= {*watched.NEW_WEIGHTS, *watched.MAY_CHANGE_WEIGHTS, watched.LAST_OF_UPDATE, *harmless}


# With a model.


def test_two_ranks_keep_a_cache_of_their_own_after_new_weights(bench):
    model = with_sglang.other_model(bench)
    with engine(bench, tp_size=2) as running:
        old = running.call(ask)[1]
        running.call(in_sglang.update_from_disk, model)
        cached, new = running.call(ask)
        assert cached == 0 and new != old
        running.call(ask, 2)
        running.call(flush)
        assert running.call(ask) == (HIT, new)
    with engine(bench, tp_size=2) as restarted:
        assert restarted.call(ask) == (HIT, old)
        assert restarted.call(ask, 2)[0] == 0


def test_pages_that_continue_a_stale_prefix_are_not_stored(bench):
    model = with_sglang.other_model(bench)
    with engine(bench) as running:
        running.call(ask, length=300)
        running.call(in_sglang.update_from_disk, model, flush_cache=False)
        assert running.call(ask)[0] == 256, "SGLang's own cache has the pages of the old weights"
        running.call(flush)
        assert running.call(ask) == (0, with_sglang.right_tokens(bench, "running", model_path=str(model)))


def test_weights_that_change_without_a_request_are_noticed_at_the_flush(bench):
    with engine(bench) as running:
        old = running.call(ask)[1]
        running.call(flush)
        assert running.call(ask) == (HIT, old), "a flush alone keeps the cache"
        running.call(in_sglang.negate_in_place)
        running.call(flush)
        cached, new = running.call(ask)
        assert cached == 0 and new != old


@pytest.mark.parametrize("was_attached", [False, True], ids=["first", "again"])
def test_a_backend_that_is_attached_after_new_weights_loads_no_old_pages(bench, was_attached):
    old = with_sglang.store(bench)
    model = with_sglang.other_model(bench)
    with QuickSGLang(bench.folder / "engine.log") as running:
        if was_attached:
            running.call(in_sglang.attach, bench.server.endpoint)
            assert running.call(ask) == (HIT, old)
            running.call(control, "DetachHiCacheStorageReqInput")
        running.call(in_sglang.update_from_disk, model)
        running.call(in_sglang.attach, bench.server.endpoint)
        cached, new = running.call(ask)
        assert cached == 0 and new != old


def test_an_adapter_keeps_its_pages_across_the_upgrade_until_it_is_retrained(bench):
    path = write_adapter(bench.folder / "adapter", 1)
    lora = LORA | {"lora_paths": [f"a={path}"]}
    with engine(bench, package=released_package(bench.shared), **lora) as released:
        base = released.call(ask)[1]
        first = released.call(ask, adapter="a")[1]
    with engine(bench, **lora) as upgraded:
        assert upgraded.call(ask, adapter="a") == (HIT, first)
    write_adapter(path, 2)
    with engine(bench, **lora) as retrained:
        cached, second = retrained.call(ask, adapter="a")
        assert cached == 0 and second != first
        assert retrained.call(ask) == (HIT, base)
        write_adapter(path, 1)
        retrained.call(in_sglang.reload_adapter, "a", path, None)
        assert retrained.call(ask, adapter="a") == (0, first), "a load under the same id"


def test_an_adapter_whose_files_changed_during_the_start_is_shared_only_if_it_is_named(bench):
    path = bench.folder / "adapter"
    lora = LORA | {"lora_paths": [f"a={path}"], "before": functools.partial(write_adapter, path, 1)}
    for options, expected in (({}, [0, 0]), ({"adapter_weights_ids": {"a": "v1"}}, [0, HIT])):
        cached = []
        for _ in range(2):
            with engine(bench, options=options, **lora) as running:
                cached.append(running.call(ask, adapter="a")[0])
                running.call(ask, 2, adapter="a")
            assert running.log.read_text().count('"adapter_weights_ids"') == (0 if options else 1)
        assert cached == expected


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_another_batch_size_raises_no_alarm(bench, dtype):
    with engine(bench, dtype=dtype) as first:
        for seed in range(4):
            first.call(ask, seed, SHORT)
    with engine(bench, dtype=dtype, chunked_prefill_size=64) as second:
        for seed in range(4):
            second.call(ask, seed, SHORT)
        about = second.call(describe)
        assert about["comparisons"] >= 4 and about["mismatches"] == 0 and second.call(wait_ready)


# Without a model.


@pytest.fixture
def arguments():
    """Publishes server arguments in this process, until the end of the test."""
    before = snapshot_context()
    yield lambda **typed: get_context().set_server_args(ServerArgs(model_path=str(variants.SMALL), **typed))
    restore_context(before)


def fill_with_values(pool, seed):
    pool.kv_buffer.copy_(torch.randn(pool.kv_buffer.shape, generator=torch.Generator().manual_seed(seed)))


@pytest.mark.parametrize("dp_attention", [False, True], ids=["plain", "dp attention"])
@pytest.mark.parametrize("mla", [False, True], ids=["mha", "mla"])
def test_context_parallel_ranks_have_hits(server, request, monkeypatch, mla, dp_attention):  # noqa: F811
    """Four processes, two of them in each context-parallel rank, as `_generate_storage_config` describes them."""
    monkeypatch.setattr(get_flags().dp, "enabled", dp_attention)
    keys = page_keys(4)
    ranks = []
    for process in range(4):
        pool = (mla_pool if mla else mha_pool)("page_first")
        fill_with_values(pool, (process // 2 if dp_attention else 0) if mla else process)
        tp = {"rank": process % 2, "ranks": 2} if dp_attention else {"rank": process, "ranks": 4}
        described = config(server.endpoint, cp=2, mla=mla, namespace=request.node.name, **tp)
        described = dataclasses.replace(described, attn_cp_rank=process // 2)
        store = StorageBackendFactory.create_backend("dynamic", described, pool)
        request.addfinalizer(store.close)
        store.register_mem_pool_host(pool)
        assert store.wait_ready(30)
        if described.is_storage_writer:
            assert all(store.batch_set_v1(keys, indices(pool, range(4))))
        ranks.append((store, pool))
    for store, pool in ranks:
        assert store.batch_exists(keys) == 4
        assert all(store.batch_get_v1(keys, indices(pool, range(8, 12))))
        for page in range(4):
            assert torch.equal(pool.get_data_page(page * 64), pool.get_data_page((8 + page) * 64))


def test_bytes_are_stored_under_the_type_that_sglang_has_chosen(made, arguments):  # noqa: F811
    pool = mla_pool("page_first")
    side = mla_pool("page_first", layers=1)
    keys = page_keys(4)
    side.dtype = torch.uint8

    def start(chosen):
        arguments()
        get_context().override("test", kv_cache_dtype=chosen)
        store = made(pool, mla=True)
        store.register_mem_host_pool_v2(side, PoolName.DEEPSEEK_V4_C4)
        assert store.wait_ready(30)
        return store

    first = start("fp8_e4m3")
    first.batch_set_v1(keys, indices(pool, range(4)))
    first.batch_set_v2([PoolTransfer(name=PoolName.DEEPSEEK_V4_C4, host_indices=indices(side, range(4)), keys=keys)])
    wanted = [PoolTransfer(name=PoolName.DEEPSEEK_V4_C4, keys=keys)]
    assert [start(chosen).batch_exists_v2(keys, wanted).kv_hit_pages for chosen in ("fp8_e4m3", "fp8_e5m2")] == [4, 0]


@pytest.mark.parametrize("layout", ["page_first", "layer_first"])
@pytest.mark.parametrize("cp", [1, 2], ids=["tp", "cp"])
def test_deepseek_v4_has_hits_with_the_default_settings(server, request, arguments, cp, layout):  # noqa: F811
    """The model's own pool has no memory. All pages are in side pools of bytes, which the first rank stores."""
    arguments()
    get_context().override("test", kv_cache_dtype="fp8_e4m3")
    keys = page_keys(4)
    names = (PoolName.SWA, PoolName.DEEPSEEK_V4_C4, PoolName.DEEPSEEK_V4_C128)

    def start(rank):
        anchor = LogicalHostPool(16 * 256, 256, layout)
        described = config(server.endpoint, rank=rank, ranks=2, cp=cp, mla=True, namespace=f"v4-{cp}-{layout}")
        described = dataclasses.replace(described, attn_cp_rank=rank % cp)
        store = StorageBackendFactory.create_backend("dynamic", described, anchor)
        request.addfinalizer(store.close)
        store.register_mem_pool_host(anchor)
        sides = {}
        for name, size in zip(names, (8192, 4096, 1024), strict=True):
            layers = [torch.zeros(2, size, dtype=torch.uint8) for _ in range(3)]
            sides[name] = DeepSeekV4PagedHostPool(str(name), layers, size, 16, 256, layout, pin_memory=False)
            store.register_mem_host_pool_v2(sides[name], name)
        assert store.wait_ready(30)
        return store, sides

    def transfers(sides, pages):
        return [PoolTransfer(name=name, host_indices=indices(side, pages), keys=keys) for name, side in sides.items()]

    (writer, written) = start(0)
    (reader, read) = start(1)
    for seed, side in enumerate(written.values()):
        fill(side, seed)
    done = {name: [True] * 4 for name in names}
    assert writer.batch_set_v2(transfers(written, range(4))) == done
    assert reader.batch_exists_v2(keys, [PoolTransfer(name=name) for name in names]).kv_hit_pages == 4
    assert reader.batch_get_v2(transfers(read, range(8, 12))) == done
    assert all(same(written[name], range(4), read[name], range(8, 12)) for name in names)


def test_a_retrained_draft_model_loses_only_its_own_pages(made, arguments, tmp_path):  # noqa: F811
    pool = mha_pool("page_first")
    draft = mha_pool("page_first", layers=1)
    keys = page_keys(2)
    model = variants.copy_of_small(tmp_path / "draft")
    transfer = [PoolTransfer(name=PoolName.DRAFT, host_indices=indices(draft, [1, 2]), keys=keys)]

    def start():
        arguments(speculative_draft_model_path=str(model))
        store = made(pool, weights_id=None)
        store.register_mem_host_pool_v2(draft, PoolName.DRAFT)
        assert store.wait_ready(30)
        return store

    first = start()
    assert all(first.batch_set_v1(keys, indices(pool, [1, 2]))) and all(first.batch_set_v2(transfer)["draft"])
    assert start().batch_get_v2(transfer) == {"draft": [True, True]}
    variants.change_rows(model, [100])
    retrained = start()
    assert retrained.batch_get_v2(transfer) == {"draft": [False, False]} and retrained.batch_exists(keys) == 2


@pytest.mark.parametrize("layout", ["page_first", "page_first_direct", "layer_first"])
@pytest.mark.parametrize(("tolerance", "mismatches"), [(None, 1), (5.0, 0)])
def test_one_differing_layer_ends_loads_and_saves(made, caplog, layout, tolerance, mismatches):  # noqa: F811
    pool = mha_pool(layout, layers=16, pages=16)
    keys = page_keys(4)
    later = page_keys(4)
    fill_with_values(pool, 1)
    assert all(made(pool).batch_set_v1(keys, indices(pool, range(4))))
    store = made(pool, tolerance=tolerance)
    pool.k_buffer.select({"page_first": 1, "page_first_direct": 1, "layer_first": 0}[layout], 9).neg_()
    store.batch_set_v1(keys, indices(pool, range(4)))
    assert store.describe()["kv"]["mismatches"] == caplog.text.count(MISMATCH) == mismatches
    assert store.batch_exists(keys) == (0 if mismatches else 4)
    assert store.batch_set_v1(later, indices(pool, range(4))) == [not mismatches] * 4


def test_comparisons_are_rare_and_leave_out_side_pools(made):  # noqa: F811
    pool = mha_pool("page_first")
    side = mha_pool("page_first", layers=1)
    keys = page_keys(2)
    store = made(pool)
    store.register_mem_host_pool_v2(side, PoolName.SWA)
    assert store.wait_ready(30)
    for seed in range(40):
        # The pages of a window contain whatever was there before.
        fill_with_values(side, seed)
        store.batch_set_v2([PoolTransfer(name=PoolName.SWA, host_indices=indices(side, [0, 1]), keys=keys)])
        assert all(store.batch_set_v1(keys, indices(pool, [0, 1])))
    about = store.describe()
    assert 8 <= about["kv"]["comparisons"] < 20 and about["swa"]["comparisons"] == 0


def test_a_wrong_tolerance_is_refused(server):  # noqa: F811
    with pytest.raises(ValueError, match='"tolerance" must be a number above 0'):
        StorageBackendFactory.create_backend("dynamic", config(server.endpoint, tolerance="low"), None)


def test_a_forked_child_has_its_own_salts_and_request_ids(monkeypatch):
    # A `Call` does not reveal its id.
    monkeypatch.setattr("kvkeep.Call", lambda request_id, **_: request_id)
    sharing = Sharing("secret")
    calls = Calls(None)
    reader, writer = os.pipe()

    def next_ones():
        sharing.on_clear()
        return sharing.salt + calls.new(1.0)

    if (child := os.fork()) == 0:
        try:
            os.write(writer, next_ones())
        finally:
            os._exit(0)
    os.close(writer)
    theirs = os.read(reader, 100)
    ours = next_ones()
    os.waitpid(child, 0)
    assert len(theirs) == 24 and theirs[:8] != ours[:8] and theirs[8:] != ours[8:]
