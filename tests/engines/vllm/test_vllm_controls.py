"""vLLM's roles, the limits of a request, and what a prompt adds to the hit rate. Uses a server, but no engine."""

from contextlib import closing

import kvkeep
import pytest
from connector_pair import ConnectorPair, request_of
from harness import Server, wait_until
from kvkeep.connectors.vllm.limits import RequestLimits
from kvkeep.connectors.vllm.prompt_report import PromptReport


@pytest.fixture
def own_server(tmp_path):
    with closing(Server(tmp_path / "kvkeep", dram="64MiB", nvme="64MiB").start()) as server:
        yield server


def pair_of(server, role="kv_both"):
    return closing(ConnectorPair(server.endpoint, part_bytes=256, tokens_per_block=16, max_blocks=10, role=role))


def keys_of(name, blocks=10):
    return [f"{name} {block}".encode().ljust(32) for block in range(blocks)]


def test_a_consumer_loads_but_saves_only_the_token_ids_of_a_session(server):
    with pair_of(server, "kv_producer") as producer, pair_of(server, "kv_consumer") as consumer:
        assert consumer.serve(request_of("a", 161, keys_of("roles"), {"session": "bob"})) == 0
        assert producer.serve(request_of("b", 65, keys_of("roles", 4))) == 0
        assert consumer.serve(request_of("c", 161, keys_of("roles"))) == 64
        assert producer.serve(request_of("d", 161, keys_of("roles"))) == 64
        sessions = producer.scheduler._binding.namespace.sessions
        wait_until(lambda: [(each.tokens, each.blocks) for each in sessions.list()] == [(161, 0)], 60, "bob is saved")


@pytest.mark.parametrize(("given", "limit"), [(0, 0), (40, 40), (-1, None), (True, None), ("40", None), (4.0, None)])
def test_a_limit_is_an_integer_of_at_least_0(given, limit):
    limits = RequestLimits.of({"max_load_tokens": given, "max_offload_tokens": given}, None)
    assert limits == RequestLimits(limit, limit, may_load=True)


@pytest.mark.parametrize("locality", [None, "LOCAL", "REMOTE"])
def test_kv_load_tiers_selects_the_connector_whenever_it_selects_a_storage_tier_of_vllm(locality):
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading.scheduler import _parse_tier_filter
    from vllm.v1.kv_offload.base import Locality, Medium

    entries = [
        {},
        7,
        {"medium": "cpu"},
        {"medium": "Storage"},
        {"medium": "tape"},
        {"medium": 1},
        {"locality": "local"},
    ]
    entries += [{"medium": "storage", "locality": "remote"}, {"medium": None, "locality": "moon"}]
    for tiers in ["cpu", {}, [], *([first, second] for first in entries for second in entries)]:
        expected = _parse_tier_filter(tiers).allows(Medium.STORAGE, locality and Locality(locality))
        assert RequestLimits.of({"kv_load_tiers": tiers}, locality).may_load == expected, tiers


@pytest.mark.parametrize(
    ("own", "loading", "valid", "blocks"),
    [
        (2, 4, 6, {"dram": 4, "removed": 2, "never_stored": 2}),
        (1, 3, 2, {"dram": 1, "io": 2, "cancelled": 2, "removed": 2, "never_stored": 2}),
        (0, 6, None, {"cancelled": 6, "removed": 2, "never_stored": 2}),
        (7, 0, None, {"removed": 1, "never_stored": 2}),
    ],
)
def test_each_block_that_vllm_lacks_counts_once_and_only_loaded_ones_as_found(own_server, own, loading, valid, blocks):
    with pair_of(own_server) as pair:
        namespace = pair.scheduler._binding.namespace
        keys = keys_of("counted")
        assert namespace.put_from(keys[:8], [bytes(256)] * 8, keep=True).all_kept
        namespace.remove(keys[6:7])
        prefix = namespace.lookup(keys, statuses=True, call=kvkeep.Call().reported())
        PromptReport(10, prefix, own, own + loading).send(namespace, valid)

        def is_counted():
            benefit = own_server.status()["benefit"]
            return benefit["found"] | benefit["missed"] == {name: 16 * count for name, count in blocks.items()}

        wait_until(is_counted, 30, "the prompt is counted")
