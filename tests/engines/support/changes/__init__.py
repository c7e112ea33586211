"""The table of docs/concepts/identity.md: something changes between the engine that stores a prompt and the one that asks.

Each module of this package is a way to connect. Its `TRIALS` has a function for each change that applies to it, which
takes a `Bench` and returns an outcome. test_changes.py runs them.
"""

import functools
import io
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path

import kvkeep
from harness import Server
from testbed import ROOT

HIT = "hit"
MISS = "miss"
WRONG = "wrong"
WARNED = "miss, warning"
"""A miss with the right tokens, and a warning that the comparison failed."""
NOTICED = "noticed later"
"""Stale blocks were loaded, until a comparison failed and warned."""

CHANGES = {
    "restart": "nothing: a restart",
    "harmless": "batch size or context length",
    "upgrade": "KVKeep, from 0.2",
    "yarn": "YaRN, as an override",
    "dtype": "data type",
    "quantization": "quantization at load time",
    "backend": "attention backend",
    "dummy": "dummy weights",
    "revision": "revision on the hub",
    "rows": "three rows of the weights",
    "untraceable": "weights, while they are loaded",
    "running": "weights of a running engine",
    "reset": "weights and a reset, with a waiting request",
    "adapter": "files of an adapter, and a restart",
    "reload": "files of an adapter, and a reload",
    "image": "image",
    "fork": "nothing: forked workers",
}
"""The rows of the table by name."""
UNCHANGED = ("restart", "harmless", "upgrade", "fork")
"""The rows in which the computation stays the same, so that a miss would be a hit thrown away."""
RELEASE = "9b5ea7c1"
RELEASE_0_3 = "2074de93"
MISMATCH = "computes another KV cache"
"""A part of the warning about a failed comparison."""


@dataclass(frozen=True)
class Bench:
    """An empty server and an empty folder for one trial."""

    server: Server
    folder: Path
    shared: Path
    """A folder that all trials have in common, for models."""


def outcome(cached: int, is_right: bool) -> str:
    """`is_right`: the result is that of the same engine without an external cache."""
    return WRONG if not is_right else HIT if cached else MISS


@functools.cache
def released_package(shared: Path, release: str = RELEASE) -> Path:
    """Returns a folder for `sys.path` with the connectors of a release, above today's native module."""
    archive = ["git", "-C", ROOT, "archive", f"{release}:python/kvkeep", "connectors"]
    package = shared / f"released/{release}/kvkeep"
    with tarfile.open(fileobj=io.BytesIO(subprocess.run(archive, check=True, capture_output=True).stdout)) as files:
        files.extractall(package, filter="data")
    for path in Path(kvkeep.__file__).parent.iterdir():
        if path.name not in ("connectors", "__pycache__"):
            (package / path.name).symlink_to(path)
    return package.parent
