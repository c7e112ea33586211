"""pytest plug-in: runs vLLM's own tests of its filesystem tier (tests/v1/kv_offload/tiering/test_fs_tier.py, unchanged) on KVKeepTier.

vLLM has no general tests for tiers. Most of these apply to every tier. The others read files and are listed as not passing.
"""

from __future__ import annotations

import dataclasses
import hashlib
import os
import threading
from pathlib import Path

import kvkeep
import pytest
import vllm
import vllm.v1.kv_offload.tiering.fs.manager as fs
from kvkeep.connectors import versions
from kvkeep.connectors.vllm_tier import KVKeepTier
from not_passing import expect
from vllm.v1.kv_offload.config import OffloadingGroupConfig

DAMAGES = "damages a file, of which the tier has none; tests of the server damage its disk"
READS = "reads the file of a block, and the tier has none"
POOL = "looks at the thread pool of the filesystem tier"
FAILS = "makes a function fail that writes files"
NOT_PASSING = {
    "test_invalid_path_raises_at_construction": "expects an OSError for a folder that cannot be; a namespace needs no folder",
    "test_shutdown_discards_pending_tasks": POOL,
    "test_store_load_roundtrip_without_o_direct": "looks at how files are opened",
    "test_failed_load_corrects_verdict_and_removes_corrupt_file": DAMAGES,
    "test_batched_partial_load_failure_keeps_loaded_blocks": DAMAGES,
    "test_batched_load_first_block_fails_marks_whole_batch": DAMAGES,
    "test_transient_load_failure_leaves_file": DAMAGES,
    "test_mixed_job_results_emit_event_only_for_successful_job": FAILS,
    "test_partially_failed_store_emits_no_event": FAILS,
}
NOT_PASSING_SINCE_0_33 = {
    "test_failed_load_after_abort_does_not_break_newer_probe": DAMAGES,
    "test_read_access_mode_writes_nothing_and_serves_a_shared_cache": "looks for a file with the configuration",
    "test_store_accepts_block_published_by_another_writer": READS,
    "test_store_reports_only_newly_written_blocks": READS,
    "test_canonical_fs_upgrade_isolates_legacy_files": "expects the version of vLLM's format in a path; releases share no namespace",
    "test_promotion_fs_file_availability": DAMAGES,
    "test_store_result_reports_when_the_job_finished": "the tier learns of the end of a job only when vLLM polls it",
    "test_submit_load_rejects_materialized_promotion_job": "expects an exception, and the tier lets none reach the engine",
}
"""Tests that only some releases have."""


class Tier(KVKeepTier):
    """Takes the arguments of vLLM's filesystem tier: one folder is one namespace."""

    def __init__(
        self,
        *,
        offloading_spec,
        tier_type,
        root_dir,
        primary_kv_view=None,
        parent_ctx=None,
        locality=None,
        access_mode=None,
        backpressure_detector=None,
        **_of_files,
    ):
        config = offloading_spec.config
        if not config.groups:
            # The simulated engine of the tests has none, but a real one has at least one.
            group = OffloadingGroupConfig(tokens_per_block=16, layer_names=("0",), group_id=0)
            offloading_spec.config = dataclasses.replace(config, groups=(group,))
        super().__init__(
            offloading_spec,
            primary_kv_view,
            tier_type,
            endpoint=os.environ["KVKEEP_TEST_ENDPOINT"],
            namespace="contract-" + hashlib.sha256(str(root_dir).encode()).hexdigest()[:16],
            weights_id="weights 1",
            parent_ctx=parent_ctx,
            locality=locality,
            access_mode=access_mode,
            backpressure_detector=backpressure_detector,
        )
        assert self._binding.wait(60)
        self._root = Path(root_dir)

    # Members of the filesystem tier that the tests use: lookups, events, running stores, and the file of a block.
    _lookup_manager = property(lambda self: self._lookups)
    events = property(lambda self: self._events)
    _store_job_keys = _store_jobs = _job_block_counts = property(lambda self: self._jobs)
    _block_size = property(lambda self: self.block_size_bytes)
    file_mapper = _pool = property(lambda self: self)
    wait_idle = KVKeepTier.drain_jobs
    base_path = property(lambda self: self._namespace.layout.fingerprint)
    fields = property(lambda self: {"canonical_format": self.base_path})

    def get_run_config(self) -> dict:
        return {"tp_size": self._offloading_spec.config.parallel.tp_size}

    def get_file_name(self, key) -> str:
        """Returns a file that exists if the block is stored. The tests check it, and some damage it."""
        file = self._root / key.hex()
        file.unlink(missing_ok=True)
        if self.are_there([key], "a path")[0]:
            size = self.block_size_bytes
            region = kvkeep.Region(size)
            assert self._namespace.get_into([key], kvkeep.Geometry([(region.slice(0, size), size)], 1), [0]).hits
            file.write_bytes(memoryview(region)[:size])
        return str(file)


fs.FileSystemTierManager = Tier


@pytest.fixture
def manager_lock():
    return threading.Lock()


def pytest_collection_modifyitems(items):
    here = {item.originalname for item in items}
    is_newest = vllm.__version__ == versions.TESTED["vllm"][-1]
    expect(
        items, NOT_PASSING | {test: why for test, why in NOT_PASSING_SINCE_0_33.items() if is_newest or test in here}
    )
