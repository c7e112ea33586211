"""Compares the source packages of all supported releases of the engines with what the connectors use. No engine is run.

A failure names the release, the file of the engine, and what the connector misses there.
"""

import logging
import os
import re
import shutil
from pathlib import Path

import pytest
from sources import source_of

from kvkeep.connectors import interfaces, versions

RELEASES = [(engine, version) for engine, tested in versions.TESTED.items() for version in tested]


@pytest.mark.parametrize(("engine", "version"), RELEASES, ids=[" ".join(release) for release in RELEASES])
def test_a_release_has_everything_that_its_connector_uses(engine, version):
    source = source_of(engine, version)
    folder = source / "src" if (source / "src" / engine).is_dir() else source
    ways = [way for way, use in interfaces.WAYS.items() if engine in use.engines and version in versions.supported(way, engine)]
    changes = [f"{way}: {change}" for way in ways for change in interfaces.changes(way, engine, folder)]
    assert not changes, "\n".join([f"{engine} {version}:", *changes])


CHANGES = {
    "a method has another argument": (
        "v1/kv_offload/tiering/base.py",
        "def submit_load(self, job_metadata: TransferJob)",
        "def submit_load(self, job_metadata: TransferJob, stream)",
        "SecondaryTierManager.submit_load has the arguments (self, job_metadata: TransferJob, stream), and "
        "KVKeepTier.submit_load has (self, job_metadata: TransferJob)",
    ),
    "a new method is required": (
        "v1/kv_offload/tiering/base.py",
        "    @abstractmethod\n    def submit_load(",
        "    @abstractmethod\n    def submit_copy(self): ...\n\n    @abstractmethod\n    def submit_load(",
        "SecondaryTierManager requires submit_copy(self), which KVKeepTier does not have",
    ),
    "a hook of the scheduler has another argument": (
        "distributed/kv_transfer/kv_connector/v1/base.py",
        'def on_new_request(self, request: "Request")',
        'def on_new_request(self, request: "Request", priority: int)',
        "KVConnectorBase_V1.on_new_request has the arguments (self, request: 'Request', priority: int), and "
        "KVKeepConnector.on_new_request has (self, request)",
    ),
    "an attribute has another name": (
        "v1/request.py",
        "self.block_hashes",
        "self.hashes",
        "Request has no block_hashes",
    ),
    "an imported name has gone": (
        "utils/hashing.py",
        "get_hash_fn_by_name",
        "hash_fn_of",
        "has no get_hash_fn_by_name",
    ),
}


@pytest.fixture(scope="module")
def copy(tmp_path_factory):
    """A release that a test can change."""
    folder = tmp_path_factory.mktemp("source")
    shutil.copytree(source_of("vllm", versions.TESTED["vllm"][-1]) / "vllm", folder / "vllm", copy_function=os.symlink)
    return folder


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_of_an_interface_is_found(change, copy, monkeypatch):
    """A release that was not tested is only refused if it does not have what this way to connect uses."""
    path, old, new, expected = CHANGES[change]
    monkeypatch.setattr(versions, "version_of", lambda engine: "0.99.0")
    monkeypatch.setattr(versions, "_folder_of", lambda engine: copy)
    log, file = logging.getLogger("test"), copy / "vllm" / path
    original = file.resolve()
    text = original.read_text()
    assert old in text
    file.unlink()
    file.write_text(text.replace(old, new))
    try:
        for way, of_the_other in (("vllm connector", "tiering"), ("vllm tier", "kv_connector")):
            if of_the_other in path:
                versions.check(way, log)
                continue
            with pytest.raises(versions.UnknownVersion) as refused:
                versions.check(way, log)
            assert f"vllm 0.99.0: vllm/{path}" in str(refused.value) and expected in str(refused.value)
            versions.check(way, log, any_version=True)
    finally:
        file.unlink()
        file.symlink_to(original)


def test_releases_share_no_blocks(monkeypatch):
    """An engine can change the order of the bytes in a block, and nothing else."""
    names = {}
    for version in ("0.32.0", "0.32.1+cpu", "0.35.0", "0.35.1", "0.36.0rc1"):
        monkeypatch.setattr(versions, "version_of", lambda engine, version=version: version)
        names[version] = versions.name_for_release("vllm", "model")
    assert list(names.values()) == ["model", "model", "model/vllm-0.35", "model/vllm-0.35", "model/vllm-0.36"]
