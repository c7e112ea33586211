"""An unreachable server causes misses within a short time, and no exceptions."""

import fcntl
import tempfile
import time

import pytest
from conftest import BLOCK, blocks, prefix, collect, eventually, layout

import kvkeep

# Seconds after which a call counts as hanging.
HANGS = 60.0


def every_method_misses(ns: kvkeep.Namespace, keys: list[bytes]) -> None:
    """Makes each call once. None may raise an exception or hang."""
    n = len(keys)
    region = kvkeep.Region(n * BLOCK)
    buffers = [region.slice(i * BLOCK, BLOCK) for i in range(n)]
    began = time.monotonic()
    assert ns.lookup(keys, lease=5, statuses=True).statuses == bytes([kvkeep.MISS]) * n
    assert ns.lookup(keys).reason in ("unreachable", "late")
    assert [m.prefix_blocks for m in ns.lookup_many([kvkeep.Query(keys)] * 2)] == [0, 0]
    got = ns.get_into(keys, buffers)
    assert got.hits == 0 and got.reason in ("unreachable", "late")
    assert ns.get_into(keys, [bytearray(BLOCK) for _ in keys]).hits == 0
    stored = ns.put_from(prefix(n), buffers)
    assert stored.kept == 0 and stored.error.kind in ("unreachable", "late")
    assert ns.lease(keys) == (None, bytes([kvkeep.MISS]) * n)
    assert ns.renew(1) is None and ns.touch(keys) == 0
    ns.release(1, requests=[b"r"])
    assert ns.submit_get(keys, buffers) is not None
    assert ns.submit_put(keys, buffers) is not None
    assert ns.submit_lookup(kvkeep.Query(keys)) is not None
    for done in collect(ns, 0, 3):
        assert done.kind != "error" and not done.cancelled
    assert not ns.register_region(region, timeout=0.05)
    ns.settle(0.01)
    took = time.monotonic() - began
    assert took < HANGS, f"{took} s; {ns.describe()['text']}"


def hits(ns: kvkeep.Namespace, keys: list[bytes], written: list[bytearray]) -> bool:
    buffers = [bytearray(BLOCK) for _ in keys]
    if not ns.get_into(keys, buffers).all_hit:
        return False
    assert buffers == written, "a hit is what was put"
    return True


@pytest.mark.parametrize("how", ["killed", "stopped"])
def test_a_server_that_is_lost_is_misses_and_hits_again_when_it_is_back(own, how):
    with own.namespace(liveness_timeout=0.1) as ns:
        keys, written = prefix(4), blocks(4)
        # The server must answer within 100 ms. On a busy machine this can need several attempts.
        eventually(lambda: ns.put_from(keys, written, durability="durable").all_kept)
        eventually(lambda: hits(ns, keys, written))
        if how == "killed":
            own.kill()
        else:
            own.pause()
        every_method_misses(ns, keys)
        assert ns.describe()["state"] == "lost" and ns.describe()["why"]
        with pytest.raises(kvkeep.Error) as error:
            ns.sessions.get("nobody", call=kvkeep.Call(deadline=0.2))
        assert error.value.kind in ("unreachable", "late") and not ns.ready(0.05)
        if how == "killed":
            own.start()
        else:
            own.resume()
        eventually(lambda: hits(ns, keys, written))
        assert ns.counters()["lost"] > 0


def test_no_server_at_all_is_misses(tmp_path):
    client = kvkeep.Client(f"unix:{tmp_path}/s")
    with client.namespace("n", layout(), "w") as ns:
        every_method_misses(ns, prefix(2))
        assert not ns.ready(0.05) and "Unix socket" in ns.describe()["why"]


@pytest.mark.parametrize("fault", ["refused", "silent", "miss"])
def test_faults_are_played(server, fault):
    with server.namespace(liveness_timeout=0.1) as ns:
        keys, written = prefix(2), blocks(2)
        eventually(lambda: ns.put_from(keys, written).all_kept)
        ns.inject(fault)
        for _ in range(3):
            assert ns.lookup(keys).prefix_blocks == 0
            assert ns.get_into(keys, blocks(2)).hits == 0
        ns.inject("none")
        eventually(lambda: hits(ns, keys, written))


def test_a_deadline_is_kept(server):
    with server.namespace() as ns:
        ns.inject("silent")  # after the liveness_timeout, the reason would be "unreachable"
        brief = kvkeep.Call(deadline=0.05)
        assert ns.lookup(prefix(1), call=brief).reason == "late"
        assert ns.get_into(prefix(1), blocks(1), call=brief).reason == "late"
        assert ns.put_from(prefix(1), blocks(1), call=brief).error.kind == "late"


def test_a_local_endpoint_needs_nothing_started():
    with tempfile.TemporaryDirectory(prefix="kvk-") as folder:
        client = kvkeep.Client(f"local:{folder}?dram=64MiB&nvme=64MiB&idle=1", liveness_timeout=5.0)
        keys, written = prefix(2), blocks(2)
        with client.namespace("n", layout(), "w") as first, client.namespace("n", layout(), "w") as second:
            assert first.ready(60), first.describe()["text"]
            assert first.put_from(keys, written).all_kept and hits(first, keys, written)
            assert second.ready(60) and hits(second, keys, written), "two namespaces, one server"
        # The server ends when no client is connected, and releases the lock of its folder.
        with open(f"{folder}/lock") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)


def test_the_first_lookup_after_a_restart_hits(own):
    ns, keys = own.namespace(), prefix(4)
    assert ns.put_from(keys, blocks(4), durability="durable").all_kept
    own.kill()
    own.start()
    assert ns.lookup(keys).prefix_blocks == 4
