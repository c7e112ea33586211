"""Gets and puts over TCP, whose bytes move on several connections and threads."""

import random
import uuid
from contextlib import suppress
from pathlib import Path

import kvkeep
import pytest
from conftest import blocks, collect, layout, prefix
from testbed import eventually, seed_or

SIZE = 512 << 10
COUNT = 32


@pytest.fixture(autouse=True)
def four_threads(monkeypatch):
    monkeypatch.setenv("KVKEEP_TCP_THREADS", "4")


def tcp_threads():
    found = set()
    for task in Path("/proc/self/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            if (task / "comm").read_text() == "kvkeep-tcp\n":
                found.add(task.name)
    return found


def remote(server, **options):
    client = server.client(**{"transport": "port", "liveness_timeout": 10, "deadline": 60, **options})
    ns = client.namespace(uuid.uuid4().hex, layout(SIZE), "weights")
    assert ns.ready(30), ns.describe()["text"]
    return ns


def empty(count=COUNT):
    return [bytearray(SIZE) for _ in range(count)]


def round_trip(ns, count=COUNT):
    keys = prefix(count)
    written = blocks(count, SIZE)
    loaded = empty(count)
    assert ns.put_from(keys, written).all_kept
    assert ns.get_into(keys, loaded).all_hit
    assert loaded == written
    return keys, written


def test_one_get_takes_all_threads_and_they_end_with_the_namespace(own):
    before = tcp_threads()
    with remote(own, liveness_timeout=60) as ns:
        keys, written = round_trip(ns)
        loaded = empty()
        # No stripe can end and leave its thread to the next one.
        own.pause()
        ns.submit_get(keys, loaded)
        eventually(lambda: len(tcp_threads() - before) == 4)
        own.resume()
        assert collect(ns, 0, 1)[0].get_result.all_hit
        assert loaded == written
    eventually(lambda: not tcp_threads() - before)


@pytest.mark.parametrize("options", [{"transport": "socket"}, {"block_connections": 1}])
def test_a_local_client_or_one_connection_needs_no_thread(server, options):
    before = tcp_threads()
    with remote(server, **options) as ns:
        round_trip(ns)
        assert not tcp_threads() - before


@pytest.mark.parametrize(("options", "threads"), [({}, 12), ({"block_connections": 16}, 8)])
def test_only_unset_connections_grow_with_the_threads(own, monkeypatch, options, threads):
    monkeypatch.setenv("KVKEEP_TCP_THREADS", "12")
    before = tcp_threads()
    with remote(own, liveness_timeout=60, **options) as ns:
        # Twelve stripes of 2 MiB open all connections, which a paused server could not accept.
        keys, _ = round_trip(ns, 48)
        own.pause()
        for _ in range(4):
            ns.submit_get(keys, empty(48))
        eventually(lambda: len(tcp_threads() - before) >= threads)
        own.resume()
        assert all(done.get_result.all_hit for done in collect(ns, 0, 4))
        assert len(tcp_threads() - before) == threads


def test_each_result_belongs_to_its_block(server):
    stored = sorted(random.Random(seed_or(1)).sample(range(COUNT), COUNT // 2))
    keys = prefix(COUNT)
    written = blocks(COUNT, SIZE)
    loaded = empty()
    with remote(server) as ns:
        assert ns.put_from([keys[n] for n in stored], [written[n] for n in stored], unordered=True).all_kept
        assert ns.get_into(keys, loaded).lengths == [SIZE * (n in stored) for n in range(COUNT)]
        assert all(loaded[n] == written[n] for n in stored)
        outcomes = ns.put_from(keys, written).outcomes
        assert list(outcomes) == [kvkeep.ALREADY_PRESENT if n in stored else kvkeep.STORED for n in range(COUNT)]
        assert ns.get_into(keys, loaded).all_hit
        assert loaded == written


def test_no_thread_writes_after_a_cancellation(server):
    with remote(server) as ns:
        keys, written = round_trip(ns)
        for _ in range(5):
            loaded = empty()
            ticket = ns.submit_get(keys, loaded)
            eventually(lambda first=loaded[0]: first[:16] == written[0][:16], every=0)
            ns.cancel(ticket)
            assert collect(ns, 0, 1)[0].get_result.in_doubt == []
            at_the_end = [block[::4096] for block in loaded]
            assert ns.get_into(keys, empty()).all_hit
            assert [block[::4096] for block in loaded] == at_the_end


def test_a_server_that_dies_during_transfers_costs_only_hits(own):
    with remote(own) as ns:
        keys, written = round_trip(ns)
        loaded = empty()
        ns.submit_get(keys, loaded)
        ns.submit_put(prefix(COUNT), written)
        eventually(lambda: loaded[0][:16] == written[0][:16], every=0)
        own.kill()
        done = {completion.kind: completion for completion in collect(ns, 0, 2)}
        assert len(done["put"].put_result) == COUNT
        assert all(loaded[n] == written[n] for n, length in enumerate(done["get"].get_result.lengths) if length)
        own.start()
        eventually(lambda: ns.put_from(prefix(COUNT), written).all_kept)
        round_trip(ns)


def test_a_server_that_refuses_further_connections_costs_no_hit(own, tmp_path, monkeypatch):
    monkeypatch.setenv("KVKEEP_TCP_THREADS", "8")
    (tmp_path / "few.toml").write_text("listen.max_connections = 4\n")
    own.kill()
    own.start("--config", str(tmp_path / "few.toml"))
    with remote(own) as ns:
        round_trip(ns)


@pytest.mark.parametrize(
    ("name", "value"),
    [("TCP_THREADS", "0"), ("TCP_THREADS", "33"), ("TCP_THREADS", "many"), ("PLAIN_BLOCKS", "maybe")],
)
def test_an_invalid_variable_is_named(server, monkeypatch, name, value):
    monkeypatch.setenv(f"KVKEEP_{name}", value)
    with pytest.raises(kvkeep.Error, match=f"KVKEEP_{name} must be"):
        remote(server)
