"""gRPC from Python, without the package `kvkeep`."""

import subprocess
import sys
from pathlib import Path

from testbed import Kvkeepd, sizes


def test_a_client_with_only_grpcio_stores_finds_and_reads_blocks():
    with Kvkeepd("--listen", "127.0.0.1:0", *sizes("128MiB", "256MiB")) as server:
        # The generated package is named `kvkeep` too, so -E keeps the real one off the path.
        subprocess.run(
            [sys.executable, "-E", Path(__file__).with_name("client.py"), server.start().address], check=True
        )
