"""The events that routers receive. test_suites.py runs this with each supported release of vLLM."""

import gc
import sys
import weakref
from types import SimpleNamespace

import msgspec
import pytest
from announcing import PLAIN, Host
from harness import wait_until
from kvkeep.connectors.vllm.segments import Spacing
from vllm.distributed.kv_events import AllBlocksCleared, BlockRemoved, BlockStored, KVEventBatch
from vllm.lora.request import LoRARequest
from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash


def removed(host, request, first, end, **more):
    every = host.spacing.event_tokens // host.spacing.hash_tokens
    each = host.spacing.hashes_per_block
    hashes = request.block_hashes[every - 1 :: every][first * each : end * each]
    return BlockRemoved(list(map(maybe_convert_block_hash, hashes)), "STORAGE", host.spacing.group, **more)


def stored(host, request, first, end, **more):
    spacing = host.spacing
    adapter = request.lora_request
    return BlockStored(
        block_hashes=removed(host, request, first, end).block_hashes,
        parent_block_hash=removed(host, request, 0, first).block_hashes[-1] if first else None,
        token_ids=request.all_token_ids[first * spacing.block_tokens : end * spacing.block_tokens],
        block_size=spacing.event_tokens,
        lora_id=adapter and adapter.lora_int_id,
        lora_name=adapter and adapter.lora_name,
        medium="STORAGE",
        group_idx=spacing.group,
        **more,
    )


def start_with(host, request, blocks=None, locality=None):
    host.store(host.keys(request)[:blocks])
    host.start(locality)
    host.finish(request)
    return request


@pytest.mark.parametrize(
    ("spacing", "int_hashes", "where", "adapter"),
    [
        (PLAIN, "1", {}, None),
        (Spacing(2, 8, 16, 48), "0", {"locality": "LOCAL"}, LoRARequest("café", 300, "/adapter")),
        (Spacing(1, 16, 528, 528), "1", {"locality": "REMOTE", "ownership": "kvkeep"}, None),
    ],
)
def test_blocks_are_announced_repeated_and_withdrawn(monkeypatch, spacing, int_hashes, where, adapter):
    monkeypatch.setenv("VLLM_KV_EVENTS_USE_INT_BLOCK_HASHES", int_hashes)
    with Host(spacing, b"tail") as host:
        size = spacing.segment_blocks
        request = host.request([n * n for n in range((size + 1) * spacing.block_tokens + 9)], adapter)
        start_with(host, request, locality=where.get("locality"))
        stores = [stored(host, request, *run, **where) for run in [(0, size), (size, size + 1)]]
        removals = [removed(host, request, *run, **where) for run in [(0, size), (size, size + 1)]]
        assert host.receive(size + 1) == stores
        host.publisher.publish(KVEventBatch(0.0, [AllBlocksCleared()]))
        host.router.recv_multipart()
        assert host.receive(2 * (size + 1)) == [removals[0], stores[0], removals[1], stores[1]]
        last = host.keys(request)[-1:]
        host.blocks.remove(last)
        assert host.receive(1) == removals[1:]
        assert host.segments.touch(last) == 0
        host.has_ended = True
        assert {each for event in host.receive(size) for each in event.block_hashes} == set(removals[0].block_hashes)


def test_a_long_prompt_reaches_the_publisher_encoded_and_in_small_batches(host):
    kinds = set()
    publish = host.publisher.publish
    host.publisher.publish = lambda batch: (kinds.add(type(batch.events)), publish(batch))
    start_with(host, host.request(range(40_000)))
    assert [each for event in host.receive(2500) for each in event.token_ids] == list(range(40_000))
    host.announcer.close()
    host.receive(2500)
    assert kinds == {msgspec.Raw}
    assert max(sum(len(event.block_hashes) for event in batch.events) for batch in host.batches) == 512


def test_the_publisher_of_a_plug_in_gets_vllms_objects(host):
    batches = []
    host.publisher = SimpleNamespace(publish=batches.append)
    request = start_with(host, host.request(range(32)))
    wait_until(lambda: batches, 30, "a batch is published")
    assert batches[0].events == [stored(host, request, 0, 2)]


def test_two_announcers_share_a_publisher(host):
    start_with(host, host.request(range(16)))
    host.receive(1)
    with Host() as second:
        second.publisher = host.publisher
        start_with(second, second.request(range(1, 20_001)))
        host.receive(1250)


def test_late_blocks_are_announced_although_their_request_is_freed(host):
    request = start_with(host, host.request(range(16 * 36)), blocks=34)
    keys = host.keys(request)
    late = [stored(host, request, block, block + 1) for block in (34, 35)]
    hashes = request.block_hashes
    token_ids = request._all_token_ids
    unshared = []
    request = weakref.ref(request)
    host.receive(34)
    gc.collect()
    assert request() is None
    references = {sys.getrefcount(hashes), sys.getrefcount(token_ids), sys.getrefcount(unshared)}
    assert len(references) == 1
    # Behind this one, the request keeps only its last segment.
    host.finish(host.request([1] * 800_000))
    assert not host.router.poll(300)
    for key, event in zip(keys[34:], late, strict=True):
        host.store([key])
        assert host.receive(1) == [event]


def test_a_waiting_request_announces_a_block_that_was_stored_again(host):
    request = start_with(host, host.request(range(16 * 18)), blocks=17)
    host.receive(17)
    host.blocks.remove(host.keys(request)[15:16])
    host.receive(1)
    host.store(host.keys(request))
    assert host.receive(2) == [stored(host, request, 15, 16), stored(host, request, 17, 18)]


def test_the_oldest_unsaved_requests_give_way_at_64_mib():
    with Host(Spacing(0, 4096, 4096, 4096)) as host:
        oldest, newest, marker = (host.request([n] * 4096) for n in (1, 2, 3))
        start_with(host, marker)
        host.receive(1)
        for request in [oldest, *[host.request([4] * (1 << 19))] * 32, newest]:
            host.finish(request)
        host.store(host.keys(newest))
        assert host.receive(1) == [stored(host, newest, 0, 1)]
        host.store(host.keys(oldest))
        host.blocks.remove(host.keys(marker))
        assert host.receive(1) == [removed(host, marker, 0, 1)]
        assert not host.router.poll(200)


def segment(request, first, end):
    """Returns the fields that release 0.3 stores."""
    hashes = request.block_hashes
    token_ids = request.all_token_ids[16 * first : 16 * end]
    return [first, hashes[first - 1] if first else None, hashes[first:end], token_ids, b"", None, None]


def test_segments_are_written_as_by_release_0_3(host):
    request = start_with(host, host.request(range(16 * 18)))
    buffer = bytearray(4096)
    host.receive(18)
    [length] = host.segments.get_into(host.keys(request)[-1:], [buffer]).lengths
    assert buffer[:length] == msgspec.msgpack.encode(segment(request, 16, 18))


def test_segments_of_release_0_3_are_read_and_malformed_ones_skipped(host):
    request = host.request(range(32))
    other = host.request(range(1, 33))
    fields = segment(other, 0, 2)
    changes = [
        (0, -1),
        (2, []),
        (2, [b"", b""]),
        (2, fields[2][:1]),
        (3, []),
        (3, [1] * 31),
        (3, ["1"] * 32),
        (4, None),
    ]
    values = [msgspec.msgpack.encode([*fields[:at], value, *fields[at + 1 :]]) for at, value in changes]
    values += [msgspec.msgpack.encode(fields)[:-3], b"\x97\x00\xc0\xdd\xff\xff\xff\xff"]
    keys = [bytes([0, n]) for n in range(len(values))]
    host.store(keys + host.keys(request) + host.keys(other))
    host.segments.put_from(
        [*keys, host.keys(request)[-1]], [*values, msgspec.msgpack.encode(segment(request, 0, 2))], unordered=True
    )
    host.start()
    assert host.receive(2) == [stored(host, request, 0, 2)]
