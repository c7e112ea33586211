"""An id that the SDK remembers must fail or be renewed once its object has ended, and never name a new one."""

import shutil

import kvkeep
import pytest
from conftest import BLOCK, blocks, collect, layout, prefix
from testbed import eventually


def opened(client: kvkeep.Client, name: str) -> kvkeep.Namespace:
    ns = client.namespace(name, layout(), "weights")
    assert ns.ready(30)
    return ns


def filled(letter: bytes) -> memoryview:
    memory = memoryview(kvkeep.Region(BLOCK))
    memory[:] = letter * BLOCK
    return memory


def test_a_region_from_before_a_close_works_at_once_and_leaves_other_regions_alone(own):
    settings = own.folder / "kvkeep.toml"
    settings.write_text("[limits]\ninstance_grace_ms = 50\n")
    own.kill()
    own.start("--config", settings)
    client = own.client(liveness_timeout=10)
    old, new = filled(b"A"), filled(b"B")
    with opened(client, "m") as ns:
        assert ns.put_from([b"a"], [old]).all_kept
    eventually(lambda: own.ctl("status")["counters"]["kvkeep_regions"] == 0)
    with opened(client, "m") as ns:
        assert ns.put_from([b"b"], [new]).all_kept
        old[:] = b"C" * BLOCK
        assert ns.put_from([b"c"], [old]).all_kept
        stored = bytearray(BLOCK)
        assert ns.get_into([b"c"], [stored]).all_hit
        assert ns.get_into([b"a"], [old]).all_hit
    assert [set(stored), set(old), set(new)] == [set(b"C"), set(b"A"), set(b"B")]


def test_a_put_does_not_reach_the_namespace_that_got_its_number_in_an_older_copy_of_the_catalogue(own):
    own.stop()
    shutil.copytree(own.data / "raft", own.folder / "copy")
    own.start()
    first = opened(own.client(liveness_timeout=10), "first")
    own.lose_memory()
    shutil.rmtree(own.data / "raft")
    (own.folder / "copy").rename(own.data / "raft")
    own.start()
    with first, opened(own.client(liveness_timeout=10), "second") as second:
        assert second.describe()["handle"] == first.describe()["handle"]
        keys = prefix(1)
        eventually(lambda: first.put_from(keys, blocks(1)).all_kept)
        assert second.lookup(keys).prefix_blocks == 0
        assert first.lookup(keys).prefix_blocks == 1


def test_a_mapped_block_is_not_mistaken_for_the_one_that_gets_its_slot_several_restarts_later(own):
    sizes = layout(groups=[kvkeep.Group(16, ("up_to", BLOCK))])
    with own.namespace(sizes) as ns:
        # This block keeps the file, in which the larger one is alone in its extent.
        assert ns.put_from([b"small"], blocks(1, 4096)).all_kept
        assert ns.put_from([b"old"], [b"A" * BLOCK]).all_kept
        (part,) = ns.lookup_mapped(kvkeep.Query([b"old"], lease=30)).parts
        own.restart()
        eventually(lambda: ns.lookup([b"old"]).prefix_blocks)
        ns.remove([b"old"])
        own.restart()
        own.restart()
        eventually(lambda: ns.lookup([b"small"]).prefix_blocks)
        assert ns.put_from([b"new"], [b"B" * BLOCK]).all_kept
        assert set(memoryview(part.data)) == set(b"B"), "the slot is used again"
        assert not part.data.is_still_there()


def test_a_ticket_of_a_closed_namespace_cancels_no_call_of_its_successor(server):
    client = server.client(liveness_timeout=10)
    query = kvkeep.Query(prefix(1))
    with opened(client, "tickets") as ns:
        old = ns.submit_lookup(query)
    with opened(client, "tickets") as ns:
        ns.submit_lookup(query)
        with pytest.raises(kvkeep.Error, match="no such ticket"):
            ns.cancel(old)
        assert not collect(ns, 0, 1)[0].cancelled
