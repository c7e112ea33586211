"""What the server does with the HTTP/2 of a stock client: cancelled streams, and small frames."""

import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from testbed import Kvkeepd, eventually, sizes

from stock.messages import Message
from stock.plain_client import MIB, PlainClient, metric
from stock.test_standard_services import CERTIFY

SMALL_FRAMES = [
    ("grpc.http2.max_frame_size", 16 << 10),
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 16 * MIB),
]


@pytest.fixture
def server() -> Iterator[Kvkeepd]:
    with Kvkeepd("--listen", "127.0.0.1:0", *sizes("256MiB", None)) as running:
        yield running.start()


class PausedPut:
    """A put that has sent the first of its two blocks, and so fails if its channel is closed."""

    def __init__(self, server: Kvkeepd, client: PlainClient) -> None:
        self._resumed = threading.Event()
        self._call = client.method("Blocks.Put").future(self._messages(client), timeout=120)
        eventually(lambda: metric(server, "kvkeep_reservations") == 2, what="the put has begun")

    def _messages(self, client: PlainClient) -> Iterator[Message]:
        *first, last = client.put_messages([b"a", b"b"])
        yield from first
        self._resumed.wait()
        yield last

    def finish(self) -> int:
        self._resumed.set()
        return self._call.result().stored_parts


def test_thousands_of_lookups_that_expire_during_a_pause_do_not_close_the_channel(server: Kvkeepd) -> None:
    with PlainClient(server.address) as client:
        put = PausedPut(server, client)
        lookup = client.request("Blocks.Lookup", queries=[{"handle": client.handle, "keys": [b"key"]}])
        server.pause()
        codes = set()
        for _ in range(12):
            calls = [client.method("Blocks.Lookup").future(lookup, timeout=0.2) for _ in range(250)]
            codes |= {call.code() for call in calls}
        server.resume()
        assert codes == {grpc.StatusCode.DEADLINE_EXCEEDED}
        assert put.finish() == 2


def test_thousands_of_calls_that_are_refused_while_they_send_do_not_close_the_channel(server: Kvkeepd) -> None:
    with PlainClient(server.address) as client:
        put = PausedPut(server, client)
        unknown = client.channel.unary_unary("/kvkeep.v1.Blocks/Unknown")
        for _ in range(12):
            calls = [unknown.future(bytes(200_000)) for _ in range(250)]
            assert {call.code() for call in calls} == {grpc.StatusCode.UNIMPLEMENTED}
        assert put.finish() == 2


def system_calls_that_wrote(server: Kvkeepd) -> int:
    counters = dict(line.split(": ") for line in Path(f"/proc/{server.process.pid}/io").read_text().splitlines())
    return int(counters["syscw"])


@pytest.mark.parametrize("transport", ["tcp", "tls", "unix"])
def test_small_frames_share_their_system_calls(transport: str, tmp_path: Path) -> None:
    subprocess.run(CERTIFY.split(), cwd=tmp_path, check=True, capture_output=True)
    tls = ["--tls-cert", "cert.pem", "--tls-key", "key.pem"] if transport == "tls" else []
    certificate = (tmp_path / "cert.pem").read_bytes() if tls else None
    keys = [bytes([n]) for n in range(32)]
    frames = len(keys) * MIB // (16 << 10)
    with Kvkeepd("--listen", "127.0.0.1:0", *tls, *sizes("256MiB", None), cwd=tmp_path) as server:
        server.start()
        target = server.endpoint if transport == "unix" else server.address
        with PlainClient(target, options=SMALL_FRAMES, certificate=certificate) as client:
            client.method("Blocks.Put")(client.put_messages(keys))
            before = system_calls_that_wrote(server)
            data = b"".join(reply.data for reply in client.get(keys))
            assert system_calls_that_wrote(server) - before < frames * 0.6
            assert data == b"".join(map(client.block, keys))
