"""pytest plug-in: runs LMCache's own tests of an L2 adapter (tests/v1/distributed/test_mock_l2_adapter.py, unchanged) on KVKeep's.

The tests check the contract of L2AdapterInterface with an adapter that stores objects in memory. Here, they get KVKeep's adapter. The
server outlives a test, so each adapter has its own namespace.
"""

from __future__ import annotations

import itertools
import json
import os

import lmcache.v1.distributed.l2_adapters.mock_l2_adapter as mock
from chunks import plugin
from lmcache.v1.distributed.l2_adapters import create_l2_adapter
from not_passing import expect

NO_CAPACITY = "the store evicts by itself, so the adapter declares no capacity, of which usage would be a fraction"
NOT_PASSING = {
    "test_get_usage_empty_adapter_is_zero": NO_CAPACITY,
    "test_get_usage_increases_after_store": NO_CAPACITY,
    "test_get_usage_decreases_after_delete": NO_CAPACITY,
}
SLOW_LINK = "test_store_completion_is_delayed_by_bandwidth"
"""Only LMCache's mock plays a slow link. On a busy host, KVKeep can be as slow, so the test passes or fails by chance."""

_numbers = itertools.count()


def another(_config):
    params = json.loads(os.environ["KVKEEP_TEST_PARAMS"])
    return create_l2_adapter(plugin(**params, namespace=f"contract-{os.getpid()}-{next(_numbers)}"))


mock.MockL2Adapter = another


def pytest_collection_modifyitems(items):
    items[:] = [item for item in items if item.originalname != SLOW_LINK]
    expect(items, NOT_PASSING)
