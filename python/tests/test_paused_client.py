"""A client that was paused in the middle of a call does not blame the server."""

import signal
import subprocess
import sys
import time
from pathlib import Path

from testbed import eventually

LIVENESS_SECONDS = 3
CLIENT = f"""
import sys
import kvkeep
from conftest import blocks, layout, prefix

client = kvkeep.Client(sys.argv[1], transport="port", liveness_timeout={LIVENESS_SECONDS})
ns = client.namespace("paused", layout(), "weights")
keys = prefix(2)
assert ns.ready(30) and ns.put_from(keys, blocks(2)).all_kept
print(flush=True)
input()
print(ns.lookup(keys, call=kvkeep.Call(deadline=120)).prefix_blocks)
"""


def unread_bytes(pid: int) -> int:
    """Returns how many bytes wait in the TCP sockets of a process."""
    sockets = {link.readlink().name for link in Path(f"/proc/{pid}/fd").iterdir()}
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    return sum(int(row[4].split(":")[1], 16) for row in rows if f"socket:[{row[9]}]" in sockets)


def test_a_reply_that_has_arrived_during_the_pause_counts(own):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", CLIENT, own.address], cwd=Path(__file__).parent, **pipes) as client:
        try:
            assert client.stdout.readline()
            own.pause()
            before = unread_bytes(own.process.pid)
            print(file=client.stdin, flush=True)
            eventually(lambda: unread_bytes(own.process.pid) > before)
            client.send_signal(signal.SIGSTOP)
            own.resume()
            eventually(lambda: unread_bytes(client.pid))
            time.sleep(LIVENESS_SECONDS + 0.5)
            client.send_signal(signal.SIGCONT)
            assert client.stdout.readline() == "2\n"
        finally:
            client.kill()
