"""Runs a script of this folder in new namespaces, so that no packet leaves it and no process, link or mount outlives it."""

import os
import subprocess
import sys
import threading
from pathlib import Path

from testbed import ROOT, install

_installing = threading.Lock()


def run_isolated(script, arguments, seconds, needs_s3=False):
    if os.geteuid():
        raise PermissionError("network namespaces need root")
    with_s3 = [ROOT / "ops/dev/with-s3"] if needs_s3 else []
    with _installing:
        install(ip="iproute2", nft="nftables", openssl="openssl", vde_switch="vde-switch", wirefilter="vde-wirefilter")
        subprocess.run([*with_s3, "true"], check=True)
    command = [*with_s3, "unshare", "--net", "--pid", "--mount-proc", "--kill-child", sys.executable]
    command += [Path(__file__).with_name(script), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=seconds, check=False)
