"""Installs the clients, and then takes the network away from them."""

import ctypes
import os
import subprocess
from pathlib import Path

import pytest
from programs import llama
from references import packages
from testbed.build import install

CLONE_NEWNET = 0x40000000


@pytest.fixture(scope="session")
def installed():
    """The folder of the clients."""
    install(chromium="chromium", ip="iproute2", rg="ripgrep")
    llama("server")
    packages()
    return Path(subprocess.check_output([Path(__file__).with_name("environment")], text=True).strip())


@pytest.fixture(autouse=True)
def only_loopback(installed):
    """Moves the test, with the threads and programs that it starts, into a network namespace of its own."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net") as former:
        if libc.unshare(CLONE_NEWNET):
            pytest.skip(f"needs root for a network namespace: {os.strerror(ctypes.get_errno())}")
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            assert libc.setns(former.fileno(), CLONE_NEWNET) == 0
