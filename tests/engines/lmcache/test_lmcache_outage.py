"""Objects that LMCache has offered in vain are saved later, with the bytes of their offer or not at all."""

import contextlib
import functools
import os

import pytest
import torch
from changes import Bench
from changes.in_vllm import ask, settle
from changes.with_lmcache import OURS, THEIRS, WAY
from chunks import LAYOUTS, SHAPE, load, lookup, made, memory, object_keys, plugin, same, store, stored  # noqa: F401
from harness import Server
from kvkeep.connectors.identity import Identity
from kvkeep.connectors.lmcache.tags import PROBE, Contents, ModelTag, SaltTag
from lmcache.v1.distributed.api import GroupedObjectKeys, PrefetchTaskSpec
from lmcache.v1.distributed.config import EvictionConfig, L1ManagerConfig, L1MemoryManagerConfig, StorageManagerConfig
from lmcache.v1.distributed.l2_adapters.config import L2AdaptersConfig
from lmcache.v1.distributed.serde import SerdeConfig
from lmcache.v1.distributed.storage_manager import StorageManager, l1_owners_of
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
from testbed.waiting import eventually

CHUNK = 256
PATIENT = {"max_lookup_seconds": 60, "liveness_timeout_seconds": 20}


@pytest.fixture
def server(tmp_path):
    server = Server(tmp_path / "kvkeep", dram="256MiB", nvme="1GiB").start()
    yield server
    server.close()


# With a model.


def settled(engine):
    return lambda: engine.call(settle) is None


@pytest.mark.parametrize("connector", [OURS, THEIRS], ids=["ours", "theirs"])
def test_a_second_engine_finds_a_conversation_that_began_in_an_outage(server, tmp_path, connector):
    bench = Bench(server, tmp_path, tmp_path)
    with WAY.engine(bench, connector=connector) as first:
        before = talk(server, first, ask, UNDISTURBED, TURNS, CHUNK, settled(first))
        failures = first.log.read_text().count("failed for keys")
        with outage(server):
            first.call(ask, DISTURBED, length=TURNS[0])
            first.call(settle)
            eventually(lambda: first.log.read_text().count("failed for keys") > failures, 60, "the store fails")
        talk(server, first, ask, DISTURBED, TURNS[1:], CHUNK, settled(first), before)
        answer = answer_without_saving(server, first, ask)
    with WAY.engine(bench, connector=connector, adapter_params=PATIENT) as second:
        check_second_engine(second, ask, CHUNK, answer)


def knows_its_weights(llm):
    return llm.llm_engine.engine_core.engine_core.scheduler.connector._weights.digest is not None


def test_a_second_engine_finds_a_conversation_that_began_while_the_weights_were_hashed(server, tmp_path):
    """The first turn gets private keys, and the next one stores its chunks again from vLLM's own cache."""
    bench, gate = Bench(server, tmp_path, tmp_path), tmp_path / "hashed"
    with WAY.engine(bench, before=functools.partial(hold_hashing, gate)) as first:
        before = talk(server, first, ask, DISTURBED, TURNS[:1], CHUNK, settled(first))
        gate.touch()
        eventually(lambda: first.call(knows_its_weights), 60)
        before = talk(server, first, ask, DISTURBED, TURNS[1:], CHUNK, settled(first), before)
        talk(server, first, ask, UNDISTURBED, TURNS, CHUNK, settled(first), before)
        answer = answer_without_saving(server, first, ask)
    with WAY.engine(bench, adapter_params=PATIENT) as second:
        check_second_engine(second, ask, CHUNK, answer)


# Without a model.


def holes_of(adapter):
    return sum(space["holes"] for space in adapter.report_status()["namespaces"].values())


def wait_until_filled(adapter):
    eventually(lambda: not holes_of(adapter), 60, "no holes are left")


def write(manager, keys, seed):
    """Returns the bytes of the objects. Their values are integers that 8-bit floats can represent."""
    objects = manager.reserve_write(keys, LAYOUTS[0])
    for n, obj in enumerate(objects.values()):
        obj.tensor.random_(0, 16, generator=torch.Generator().manual_seed(100 * seed + n))
    content = [bytes(objects[key].byte_array) for key in keys]
    manager.finish_write(list(objects), l1_owners_of(objects))
    return content


def evict(manager, keys):
    eventually(lambda: manager.delete_l1_keys(keys)[1] == 0, what="LMCache has let go of the objects")


def prefetched(manager, keys):
    handle = manager.submit_prefetch_task(PrefetchTaskSpec([GroupedObjectKeys(keys, 0, LAYOUTS[0])]))
    assert manager.wait_prefetch_status(handle, 60)
    assert manager.query_prefetch_status(handle).l2_hit_count == len(keys)
    with manager.read_prefetched_results(keys) as objects:
        content = [bytes(obj.byte_array) for obj in objects]
    manager.finish_read_prefetched(keys)
    return content


@pytest.mark.parametrize("serde", [None, SerdeConfig(type="fp8", kwargs={})], ids=["plain", "fp8"])
def test_objects_are_saved_from_l1_or_from_the_buffer(server, serde):
    """L1 reuses the memory of the evicted objects for the later ones. Only serialized objects have a copy."""
    config = plugin(server.endpoint, **PATIENT)
    config.serde_config = serde
    l1 = L1MemoryManagerConfig(64 << 20, False, shm_name=f"lmcache_l1_pool_kvkeep_{os.getpid()}")
    manager = StorageManager(
        StorageManagerConfig(L1ManagerConfig(l1), EvictionConfig("LRU"), L2AdaptersConfig([config]))
    )
    try:
        adapter = manager.l2_adapters()[0][1]
        adapter = adapter.inner_adapter if serde else adapter
        kept, evicted, later = object_keys(3), object_keys(2), object_keys(2)
        with outage(server):
            content = write(manager, kept, 1)
            evicted_content = write(manager, evicted, 2)
            eventually(lambda: holes_of(adapter) == 5, 60)
            evict(manager, evicted)
            content += write(manager, later, 3)
        eventually(lambda: server.status()["blocks"] == (7 if serde else 5), 60)
        wait_until_filled(adapter)
        evict(manager, kept + later)
        assert prefetched(manager, kept + later) == content
        if serde:
            assert prefetched(manager, evicted) == evicted_content
        else:
            assert lookup(adapter, evicted) == [False] * 2
            eventually(lambda: server.status()["benefit"]["hole_tokens"] == {"outage": 2 * CHUNK})
    finally:
        manager.close()


def test_the_buffer_is_bounded_and_has_room_again_after_the_outage(server, made, monkeypatch):  # noqa: F811
    monkeypatch.setattr("kvkeep.connectors.late_saves.BUFFER_BYTES", 2 * memory().get_size())
    adapter = made(**PATIENT)
    stored(adapter, object_keys(1), [memory(9)])
    for _ in range(2):
        keys = object_keys(3)
        with outage(server):
            assert not store(adapter, keys, [memory(n) for n in range(3)]).is_successful()
        wait_until_filled(adapter)
        into = [memory() for _ in keys]
        assert load(adapter, keys, into) == [True, True, False]
        assert same(into[:2], [memory(0), memory(1)])
        eventually(lambda: server.status()["benefit"]["hole_tokens"] == {"outage": CHUNK})


@pytest.mark.parametrize("gets_room", [True, False])
def test_an_object_that_a_full_server_has_refused_is_tried_again(tmp_path, made, monkeypatch, gets_room):  # noqa: F811
    monkeypatch.setattr("kvkeep.connectors.late_saves.PAUSES", (0.1,) * (10_000 if gets_room else 3))
    with contextlib.closing(Server(tmp_path / "small", dram="256MiB", nvme="64MiB").start()) as small:
        adapter, durable = made(at=small, durability="durable", allow_delete=True, **PATIENT), object_keys(1)
        stored(adapter, durable, [memory(1)])
        while store(adapter, keys := object_keys(1), [memory(1)]).is_successful():
            durable += keys
        if gets_room:
            adapter.delete(durable)
        wait_until_filled(adapter)
        assert lookup(adapter, keys) == [gets_room]
        eventually(lambda: small.status()["benefit"]["hole_tokens"] == ({} if gets_room else {"refused": CHUNK}))


def test_an_object_that_is_offered_twice_is_saved_once(server, made):  # noqa: F811
    adapter, keys = made(**PATIENT), object_keys(2)
    stored(adapter, object_keys(1), [memory(9)])
    with outage(server):
        for _ in range(2):
            assert not store(adapter, keys, [memory(0), memory(1)]).is_successful()
    wait_until_filled(adapter)
    assert lookup(adapter, keys) == [True, True]
    assert adapter.get_usage().total_bytes_used == 3 * memory().get_size()


def test_objects_are_saved_once_the_adapter_has_hashed_the_weights(made, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr(Identity, "weights_digest", Identity.weights_digest)
    hold_hashing(tmp_path / "hashed")
    adapter, keys = made(max_save_seconds=1, **PATIENT), object_keys(2)
    result = store(adapter, keys, [memory(0), memory(1)])
    (tmp_path / "hashed").touch()
    assert not result.is_successful()
    wait_until_filled(adapter)
    into = [memory(), memory()]
    assert load(made(**PATIENT), keys, into) == [True, True]
    assert same(into, [memory(0), memory(1)])


@pytest.mark.parametrize("differs", [False, True])
def test_the_probe_of_an_outage_decides_on_the_objects_behind_it(server, made, differs):  # noqa: F811
    def key(user):
        model = str(ModelTag("local/small", "b" * 32, Contents.EXACT))
        return object_keys(1, model=model, cache_salt=str(SaltTag("a" * 32, b"", user)))

    def values(seed):
        made_up = memory()
        made_up.tensor.copy_(torch.randn(SHAPE, generator=torch.Generator().manual_seed(seed)))
        return [made_up]

    first = made(**PATIENT)
    stored(first, key("="), values(0))
    stored(first, key(PROBE), values(1))
    adapter, keys = made(max_save_seconds=1, **PATIENT), key("=")
    with outage(server):
        store(adapter, key(PROBE), values(1 + differs))
        store(adapter, keys, values(3))
        assert holes_of(adapter) == 2
    wait_until_filled(adapter)
    second = made(**PATIENT)
    stored(second, key(PROBE), values(1))
    assert lookup(second, keys) == [not differs]
