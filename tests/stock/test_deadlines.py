"""The server itself ends a call at the deadline in its context, even if the client's library would wait for longer."""

import math
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from testbed import Kvkeepd, SlowDisk, eventually, sizes

from stock.plain_client import PlainClient

TOKEN_IDS = list(range(50_000))
DURABLE = {"durability": "DURABILITY_DURABLE"}
CALLS = {
    "Sessions.Tokens": {},
    "Sessions.Append": {"from_token": len(TOKEN_IDS), "token_ids": TOKEN_IDS},
    "Sessions.Save": {"token_ids": TOKEN_IDS[::-1], **DURABLE},
}


@pytest.fixture
def halted(tmp_path: Path) -> Iterator[tuple[PlainClient, SlowDisk]]:
    """A client of a server with a session that only its halted disk has."""
    disk = SlowDisk(tmp_path)
    with Kvkeepd("--listen", "127.0.0.1:0", *sizes("64MiB", "256MiB"), environment=disk.environment) as server:
        with PlainClient(server.start().address) as client:
            client.call("Sessions.Save", name=client.session("chat"), token_ids=TOKEN_IDS, **DURABLE)
        server.lose_memory()
        with PlainClient(server.start().address) as client:
            disk.set_speed(0)
            yield client, disk
            disk.set_speed(math.inf)


@pytest.mark.parametrize("name", CALLS)
def test_a_call_that_waits_for_the_disk_is_late(halted: tuple[PlainClient, SlowDisk], name: str) -> None:
    client, disk = halted
    request = client.request(name, ctx={"deadline_ms": 300}, name=client.session("chat"), **CALLS[name])
    call = client.method(name).future(request)
    eventually(call.done, what="the server ends the call")
    assert call.code() == grpc.StatusCode.DEADLINE_EXCEEDED
    eventually(lambda: disk.waiting_calls, what="the call has needed the disk")
