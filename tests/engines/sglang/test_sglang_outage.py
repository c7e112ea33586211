"""Pages that SGLang has offered in vain are saved later, with the bytes of their offer or not at all."""

import functools
import random
import threading

import pytest
import torch
from changes.in_sglang import attach
from harness import Server
from outages import (
    DISTURBED,
    TURNS,
    UNDISTURBED,
    answer_without_saving,
    check_second_engine,
    hold_hashing,
    outage,
    talk,
)
from pools import PAGE, backend, fill, indices, made, mamba_pool, mha_pool, page_keys, page_of, same  # noqa: F401
from quick_sglang import QuickSGLang, ask, describe, wait_ready
from sglang.srt.mem_cache.hicache_storage import PoolName, PoolTransfer
from test_sglang_provenance import detach, use_files
from testbed import seed_or
from testbed.waiting import eventually

PATIENT = {"max_lookup_seconds": 60, "liveness_timeout_seconds": 20}


@pytest.fixture
def server(tmp_path):
    server = Server(tmp_path / "kvkeep", dram="256MiB", nvme="1GiB").start()
    yield server
    server.close()


# With a model.


def has_no_holes(engine):
    return lambda: not engine.call(describe)["holes"]


def second_engine(server, log, page, answer, **settings):
    with QuickSGLang(log, server.endpoint, options=PATIENT, page_size=page, **settings) as second:
        assert second.call(wait_ready)
        check_second_engine(second, ask, page, answer)


@pytest.mark.parametrize(("page", "ranks"), [(64, 1), (1, 1), (64, 2)])
def test_a_second_engine_finds_a_conversation_that_began_in_an_outage(server, tmp_path, page, ranks):
    """With pages of one token, the first turn has three batches, of which SGLang offers only the first."""
    with QuickSGLang(tmp_path / "first.log", server.endpoint, page_size=page, tp_size=ranks) as first:
        assert first.call(wait_ready)
        filled = functools.partial(first.call, all_ranks_have_no_holes)
        stored = talk(server, first, ask, UNDISTURBED, TURNS, page, filled)
        with outage(server):
            first.call(ask, DISTURBED, TURNS[0])
            assert first.call(describe)["holes"] >= TURNS[0] // page
        talk(server, first, ask, DISTURBED, TURNS[1:], page, filled, stored)
        assert server.status()["benefit"]["hole_tokens"] == {}
        answer = answer_without_saving(server, first, ask)
    second_engine(server, tmp_path / "second.log", page, answer, tp_size=ranks)


def all_ranks_have_no_holes(scheduler):
    holes = torch.tensor([describe(scheduler)["holes"]])
    torch.distributed.all_reduce(holes, group=scheduler.tp_cpu_group)
    return not holes.item()


def test_a_second_engine_finds_a_conversation_that_began_while_the_weights_were_hashed(server, tmp_path):
    gate = tmp_path / "hashed"
    with QuickSGLang(tmp_path / "first.log", server.endpoint, before=functools.partial(hold_hashing, gate)) as first:
        first.call(ask, DISTURBED, TURNS[0])
        assert first.call(describe)["holes"] == TURNS[0] // PAGE
        gate.touch()
        stored = talk(server, first, ask, DISTURBED, TURNS[1:], PAGE, has_no_holes(first))
        talk(server, first, ask, UNDISTURBED, TURNS, PAGE, has_no_holes(first), stored)
        answer = answer_without_saving(server, first, ask)
    second_engine(server, tmp_path / "second.log", PAGE, answer)


def test_pages_behind_those_of_another_backend_are_not_saved_later(server, tmp_path):
    with QuickSGLang(tmp_path / "log") as engine:
        engine.call(use_files, tmp_path / "files")
        engine.call(ask, length=4 * PAGE + 1)
        engine.call(detach)
        engine.call(attach, server.endpoint)
        with outage(server):
            engine.call(ask, length=6 * PAGE + 1)
            assert engine.call(describe)["holes"] == 0


# Without a model.


def wait_until_filled(store):
    eventually(lambda: not any(pool["holes"] for pool in store.describe().values()), 60, "no holes are left")


def overwrite(pool, page):
    pool.get_data_page(page * pool.page_size, flat=False).fill_(page + 1)


def loaded(store, pool, keys, first):
    """Loads each key by itself into the pages from `first` on."""
    return [store.batch_get_v1([key], indices(pool, [first + n]))[0] for n, key in enumerate(keys)]


@pytest.mark.parametrize("layout", ["page_first", "page_first_direct", "layer_first"])
def test_a_page_whose_memory_was_reused_is_named_as_a_hole(server, made, layout, caplog):  # noqa: F811
    pool = mha_pool(layout, shm=True)
    fill(pool, 1)
    store, keys = made(pool, **PATIENT), page_keys(5)
    with outage(server):
        assert store.batch_set_v1(keys[:4], indices(pool, range(4))) == [False] * 4
        overwrite(pool, 1)
        overwrite(pool, 2)
        assert store.batch_set_v1(keys[4:], indices(pool, [2])) == [False]
    wait_until_filled(store)
    assert loaded(store, pool, keys, 10) == [True, False, False, True, True]
    assert same(pool, [0, 3, 2], pool, [10, 13, 14])
    eventually(lambda: server.status()["benefit"]["hole_tokens"] == {"outage": 2 * PAGE})
    assert "tokens were not saved because the server was unreachable" in caplog.text


def test_status_names_hashing_as_the_cause_of_a_hole(server, tmp_path, monkeypatch):
    from kvkeep.connectors.identity import Identity

    monkeypatch.setattr(Identity, "weights_digest", Identity.weights_digest)
    hold_hashing(tmp_path / "hashed")
    monkeypatch.setattr("kvkeep.connectors.late_saves.MAX_HOLES", 3)
    pool = mha_pool("page_first")
    store, keys = backend(server.endpoint, pool, max_save_seconds=1, **PATIENT), page_keys(4)
    try:
        assert store.batch_set_v1(keys, indices(pool, range(4))) == [False] * 4
        (tmp_path / "hashed").touch()
        wait_until_filled(store)
        assert store.batch_exists(keys) == 3
        eventually(lambda: server.status()["benefit"]["hole_tokens"] == {"hashing": PAGE})
    finally:
        (tmp_path / "hashed").touch()
        store.close()


def test_no_page_is_saved_with_bytes_that_the_engine_writes_meanwhile(server, made):  # noqa: F811
    rng = random.Random(seed_or(5))
    pool = mha_pool("layer_first", pages=128, shm=True)
    fill(pool, 2)
    store, keys = made(pool, **PATIENT), page_keys(64)
    offered = [page_of(pool, n) for n in range(64)]
    reused, over = rng.sample(range(64), 32), threading.Event()

    def write_and_restore():
        while not over.is_set():
            page = pool.get_data_page(rng.choice(reused) * PAGE, flat=False)
            page.neg_()
            page.neg_()

    writer = threading.Thread(target=write_and_restore)
    with outage(server):
        assert not any(store.batch_set_v1(keys, indices(pool, range(64))))
        writer.start()
    try:
        wait_until_filled(store)
    finally:
        over.set()
        writer.join()
    for n, is_there in enumerate(loaded(store, pool, keys, 64)):
        assert page_of(pool, 64 + n) == offered[n] if is_there else n in reused


def test_the_pages_of_a_side_pool_are_saved_later(server, made):  # noqa: F811
    pool, states = mha_pool("page_first"), mamba_pool()
    fill(states, 3)
    store, keys = made(pool, **PATIENT), page_keys(2)
    store.register_mem_host_pool_v2(states, PoolName.MAMBA)
    assert store.wait_ready(30)

    def slots(first):
        return [PoolTransfer(name=PoolName.MAMBA, host_indices=torch.arange(first, first + 2), keys=keys)]

    with outage(server):
        assert store.batch_set_v2(slots(0)) == {"mamba": [False] * 2}
    wait_until_filled(store)
    assert store.batch_get_v2(slots(5)) == {"mamba": [True] * 2}
    assert same(states, [0, 1], states, [5, 6])


@pytest.mark.parametrize("event", ["on_clear", "on_new_weights", "on_other_backend"])
def test_pages_from_before_a_reset_are_not_saved_later(server, made, event):  # noqa: F811
    pool = mha_pool("page_first")
    store = made(pool, **PATIENT)
    with outage(server):
        store.batch_set_v1(page_keys(4), indices(pool, range(4)))
        assert store.describe()["kv"]["holes"] == 4
        getattr(store._sharing, event)()
    wait_until_filled(store)
    assert server.status()["blocks"] == 0


def test_a_page_with_nan_is_not_saved_later(server, made):  # noqa: F811
    pool = mha_pool("page_first")
    pool.get_data_page(PAGE, flat=False).fill_(torch.nan)
    store, keys = made(pool, **PATIENT), page_keys(2)
    with outage(server):
        store.batch_set_v1(keys, indices(pool, range(2)))
    wait_until_filled(store)
    assert loaded(store, pool, keys, 10) == [True, False]


def test_late_pages_are_compared_with_the_stored_ones(server, made):  # noqa: F811
    pool = mha_pool("page_first")
    pool.kv_buffer.normal_(generator=torch.Generator().manual_seed(4))
    store, keys = made(pool, **PATIENT), page_keys(8)
    assert all(store.batch_set_v1(keys, indices(pool, range(8))))
    server.wait_quiet()
    with outage(server):
        store.batch_set_v1(keys, indices(pool, range(8, 16)))
    wait_until_filled(store)
    assert store.describe()["kv"]["mismatches"] == 1
