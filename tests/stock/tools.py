"""Provides Node.js with grpc-js, nginx and grpcurl. A test is skipped if its tool is missing and cannot be installed."""

import functools
import subprocess
from pathlib import Path

import pytest
from testbed import ROOT

CANNOT_INSTALL = 3


@functools.cache
def _provide(tool: str, what: str) -> Path:
    done = subprocess.run([ROOT / "ops/deps/grpc-tool", tool], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode == CANNOT_INSTALL:
        pytest.skip(f"needs {what}, or micromamba to install it")
    done.check_returncode()
    return Path(done.stdout.strip())


def node() -> Path:
    return _provide("node", "Node.js")


def node_modules() -> Path:
    """`require` finds this folder through NODE_PATH, whereas `import` needs a link to it beside the program."""
    return _provide("node_modules", "npm")


def nginx() -> Path:
    return _provide("nginx", "nginx")


def grpcurl() -> Path:
    return _provide("grpcurl", "grpcurl")
