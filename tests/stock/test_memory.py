"""However many large calls arrive, the server stays within the memory that the manual names, and serves the other clients."""

import math
import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from subprocess import check_output
from typing import Any

import grpc
import pytest
from testbed import Kvkeepd, SlowDisk, clean_environment, eventually, program, sizes

from stock.messages import message_class
from stock.plain_client import MIB, PlainClient, metric

# From docs/operation/sizing.md.
MAX_RESIDENT_BYTES = 512 * MIB
# The call that reads the gauge counts itself.
OWN_CALL_BYTES = 64 << 10
MILLION_IDS = list(range(100_000, 1_100_000))
OK = grpc.StatusCode.OK
THROTTLED = grpc.StatusCode.RESOURCE_EXHAUSTED
CLOSED = grpc.StatusCode.UNAVAILABLE
# The tag of field 15, a length, and that many bytes.
UNKNOWN_FIELD_OF_8_MIB = b"\x7a\x80\x80\x80\x04" + bytes(8 * MIB)
# Such a client takes only the first bytes of a reply until its program reads it.
SMALL_WINDOW = [("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 1024)]


class Host:
    """A server with two tenants and a slow disk, whose memory is watched."""

    def __init__(self, folder: Path, stack: ExitStack, dram: str) -> None:
        self._stack = stack
        self._tokens = {}
        for tenant in ("greedy", "modest"):
            create = [program("kvkeepctl"), "token", "create", tenant, "--role", "write", "--file", "tokens"]
            self._tokens[tenant] = check_output(create, cwd=folder, env=clean_environment(), text=True).strip()
        self.disk = SlowDisk(folder)
        flags = ["--listen", "127.0.0.1:0", "--tokens-file", "tokens", *sizes(dram, "2GiB")]
        self.server = stack.enter_context(Kvkeepd(*flags, cwd=folder, environment=self.disk.environment)).start()
        stack.callback(self.disk.set_speed, math.inf)
        self.peak_bytes = 0
        ended = threading.Event()
        watcher = threading.Thread(target=self._watch, args=[ended])
        watcher.start()
        stack.callback(watcher.join)
        stack.callback(ended.set)

    def _watch(self, ended: threading.Event) -> None:
        status = Path(f"/proc/{self.server.process.pid}/status")
        while not ended.wait(0.02):
            kib = int(status.read_text().partition("RssAnon:")[2].split()[0])
            self.peak_bytes = max(self.peak_bytes, kib << 10)

    def client(self, tenant: str = "greedy", options: list[tuple[str, int]] | None = None) -> PlainClient:
        return self._stack.enter_context(PlainClient(self.server.address, self._tokens[tenant], options or []))

    def block_connection(self) -> socket.socket:
        connection = self._stack.enter_context(socket.socket(socket.AF_UNIX))
        connection.connect(self.server.endpoint.removeprefix("unix:"))
        hello = {"major": 1, "instance_id": bytes(range(16)), "token": self._tokens["greedy"]}
        connection.sendall(frame(1, hello=hello))
        assert next_reply(connection).HasField("hello_reply")
        return connection

    def call_memory(self) -> int:
        return metric(self.server, "kvkeep_call_memory_bytes")

    def serves_others(self) -> None:
        other = self.client("modest")
        assert other.call("Sessions.Save", name=other.session("s"), token_ids=MILLION_IDS).session.tokens == 1_000_000

    def stays_within_its_memory(self) -> None:
        print(f"{self.peak_bytes // MIB} MiB at the peak")
        assert self.peak_bytes < MAX_RESIDENT_BYTES

    def frees_everything(self) -> None:
        eventually(lambda: self.call_memory() <= OWN_CALL_BYTES, within=60, what="no call holds memory")


@pytest.fixture
def host(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Host]:
    with ExitStack() as stack:
        yield Host(tmp_path, stack, getattr(request, "param", "128MiB"))


def frame(call: int, **message: object) -> bytes:
    envelope = message_class("Envelope")(call=call, end=True, **message).SerializeToString()
    return struct.pack("<II", len(envelope), 0) + envelope


def next_reply(connection: socket.socket) -> Any:
    while True:
        length, _ = struct.unpack("<II", connection.recv(8, socket.MSG_WAITALL))
        envelope = message_class("Envelope").FromString(connection.recv(length, socket.MSG_WAITALL))
        if not envelope.HasField("heartbeat"):
            return envelope


def start_saves(client: PlainClient, names: range) -> list[Any]:
    ids = client.request("Sessions.Save", token_ids=MILLION_IDS).SerializeToString()
    heads = [client.request("Sessions.Save", name=client.session(str(name))).SerializeToString() for name in names]
    return [client.method("Sessions.Save").future(head + ids, metadata=client.metadata) for head in heads]


def test_a_flood_of_long_saves_is_throttled(host: Host) -> None:
    client = host.client()
    host.disk.set_speed(20e6)
    saves = start_saves(client, range(190))
    eventually(lambda: any(save.done() for save in saves), what="the flood has arrived")
    assert client.call("Blocks.Lookup", queries=[{"handle": client.handle, "keys": [b"key"]}]).results
    host.serves_others()
    codes = Counter(save.code() for save in saves)
    host.stays_within_its_memory()
    assert set(codes) == {OK, THROTTLED}
    host.frees_everything()


def test_eight_engines_save_a_million_token_ids_each_without_a_retry(host: Host) -> None:
    clients = [host.client() for _ in range(8)]
    host.disk.set_speed(40e6)
    saves = [save for number, client in enumerate(clients) for save in start_saves(client, range(number, number + 1))]
    assert [save.result().session.tokens for save in saves] == [1_000_000] * 8


def test_cancelled_saves_count_for_as_long_as_they_go_on(host: Host) -> None:
    client = host.client()
    host.disk.set_speed(0)
    [save] = start_saves(client, range(1))
    eventually(lambda: host.disk.waiting_calls, what="the save writes")
    save.cancel()
    assert host.call_memory() > 8 * MIB
    host.disk.set_speed(math.inf)
    host.frees_everything()


@pytest.mark.parametrize("host", ["1GiB"], indirect=True)
def test_eight_engines_with_eight_ranks_put_and_get_at_once(host: Host) -> None:
    def put_and_get(rank: int, client: PlainClient) -> None:
        keys = [bytes([rank, block]) for block in range(2)]
        assert client.method("Blocks.Put")(client.put_messages(keys), metadata=client.metadata).stored_parts == 2
        assert b"".join(reply.data for reply in client.get(keys)) == b"".join(map(client.block, keys))

    clients = [host.client() for _ in range(64)]
    with ThreadPoolExecutor(len(clients)) as threads:
        list(threads.map(put_and_get, range(len(clients)), clients))
    host.frees_everything()


def test_puts_that_pause_give_way_to_those_that_go_on(host: Host) -> None:
    healthy = host.client()
    first, *data = [message.SerializeToString() for message in healthy.put_messages([b"a", b"b"])]
    put = healthy.method("Blocks.Put")
    put(iter([first, *data]), metadata=healthy.metadata)
    resumed = threading.Event()

    def pausing() -> Iterator[bytes]:
        yield from (first, data[0])
        resumed.wait()

    clients = [host.client() for _ in range(8)]
    paused = [
        each.method("Blocks.Put").future(pausing(), metadata=each.metadata) for each in clients for _ in range(80)
    ]
    try:
        eventually(lambda: sum(call.done() for call in paused) > len(paused) / 2, what="most puts are refused")
        host.stays_within_its_memory()

        def is_served() -> bool:
            calls = [put.future(iter([first, *data]), metadata=healthy.metadata) for _ in range(16)]
            return {call.code() for call in calls} == {OK}

        eventually(is_served, what="the same tenant is served", every=0.2)
    finally:
        resumed.set()
    host.frees_everything()


def test_uploads_that_pause_before_their_first_message_give_way(host: Host) -> None:
    healthy = host.client()
    resumed = threading.Event()

    def pausing() -> Iterator[bytes]:
        resumed.wait()
        yield b""

    clients = [host.client() for _ in range(8)]
    paused = [
        each.method("Blocks.Write").future(pausing(), metadata=each.metadata, timeout=120)
        for each in clients
        for _ in range(20)
    ]
    try:
        eventually(lambda: any(call.done() for call in paused), what="the windows fill the tenant's share")

        def is_served() -> bool:
            call = healthy.method("Blocks.Release").future(UNKNOWN_FIELD_OF_8_MIB, metadata=healthy.metadata)
            return call.code() == OK

        eventually(lambda: host.call_memory() > 160 * MIB, what="the uploads have arrived")
        eventually(is_served, what="the same tenant is served", every=0.2)
        eventually(lambda: any(call.done() and call.code() == CLOSED for call in paused), what="a connection is closed")
    finally:
        resumed.set()
    host.frees_everything()


def test_a_lookup_pays_for_each_of_its_packed_keys(tmp_path: Path) -> None:
    (tmp_path / "kvkeep.toml").write_text('[limits]\nmax_call_memory_bytes = "32MiB"\n')
    flags = ["--listen", "127.0.0.1:0", "--config", "kvkeep.toml", *sizes("128MiB", "2GiB")]
    with Kvkeepd(*flags, cwd=tmp_path) as server, PlainClient(server.start().address) as client:
        query = {"handle": client.handle, "key_bytes": 1}
        assert client.call("Blocks.Lookup", queries=[query | {"packed_keys": bytes(50_000)}]).results
        with pytest.raises(grpc.RpcError, match="max_call_memory_bytes"):
            client.call("Blocks.Lookup", queries=[query | {"packed_keys": bytes(250_000)}])


def test_a_message_that_would_decode_to_eighty_times_its_size_is_refused(host: Host) -> None:
    client = host.client()
    empty_query = client.request("Blocks.Lookup", queries=[{}]).SerializeToString()
    with pytest.raises(grpc.RpcError) as refused:
        client.method("Blocks.Lookup")(empty_query * 4_000_000, metadata=client.metadata)
    connection = host.block_connection()
    connection.sendall(frame(2, lookup=message_class("LookupRequest").FromString(empty_query * 4_000_000)))
    reply = next_reply(connection)
    host.stays_within_its_memory()
    assert "limits.max_call_memory_bytes" in refused.value.details()
    assert (reply.call, reply.error.kind) == (2, "too_large")
    connection.sendall(frame(3, release={}))
    assert next_reply(connection).HasField("release_reply")


def test_a_reply_counts_until_its_client_has_read_it(host: Host) -> None:
    client = host.client(options=SMALL_WINDOW)
    client.call("Sessions.Save", name=client.session("s"), token_ids=MILLION_IDS)
    request = client.request("Sessions.Tokens", name=client.session("s")).SerializeToString()
    unread = client.channel.unary_stream("/kvkeep.v1.Sessions/Tokens")(request, metadata=client.metadata)
    unread.initial_metadata()
    eventually(lambda: metric(host.server, "kvkeep_unsent_reply_bytes") > MIB / 2, what="the reply counts")
    assert host.call_memory() > MIB / 2
    assert len(list(unread)) == 1
    host.frees_everything()


def test_clients_that_do_not_read_their_gets_give_way_to_those_that_do(host: Host) -> None:
    healthy = host.client()
    keys = [bytes([block]) for block in range(8)]
    healthy.method("Blocks.Put")(healthy.put_messages(keys), metadata=healthy.metadata)
    clients = [host.client(options=SMALL_WINDOW) for _ in range(4)]
    unread = [client.get(keys) for client in clients for _ in range(120)]
    for call in unread:
        call.initial_metadata()
    host.stays_within_its_memory()
    assert sum(len(reply.data) for reply in healthy.get(keys)) == 8 * MIB
    assert start_saves(healthy, range(1))[0].result().session.tokens == 1_000_000
    for call in unread:
        call.cancel()
    host.frees_everything()


def test_a_client_that_computes_before_it_reads_its_many_gets_keeps_its_connection(host: Host) -> None:
    client = host.client(options=SMALL_WINDOW)
    keys = [b"a", b"b"]
    client.method("Blocks.Put")(client.put_messages(keys), metadata=client.metadata)
    gets = [client.get(keys) for _ in range(40)]
    # After 2 s, the client counts as stalled.
    time.sleep(3)
    with ThreadPoolExecutor(len(gets)) as threads:
        assert set(threads.map(lambda get: sum(len(reply.data) for reply in get), gets)) == {2 * MIB}


def test_waiting_gets_of_many_items_leave_memory_for_their_chunks(host: Host) -> None:
    client = host.client(options=SMALL_WINDOW)
    client.method("Blocks.Put")(client.put_messages([b"a"]), metadata=client.metadata)
    request = client.request("Blocks.Get", handle=client.handle, items=[{"key": b"a", "length": 64 << 10}] * 1200)
    gets = [client.method("Blocks.Get")(request, metadata=client.metadata) for _ in range(250)]

    def read_one_chunk(get: Any) -> int:
        try:
            return len(next(get).data)
        finally:
            get.cancel()

    # The server starts them in any order.
    with ThreadPoolExecutor(len(gets)) as threads:
        assert set(threads.map(read_one_chunk, gets)) == {64 << 10}
    host.frees_everything()


def test_half_sent_envelopes_give_way_and_idle_connections_keep_nothing(host: Host) -> None:
    large = frame(2, release={}, padding=bytes(15 * MIB))
    for _ in range(48):
        idle = host.block_connection()
        idle.sendall(large)
        assert next_reply(idle).HasField("release_reply")
    for _ in range(48):
        host.block_connection().sendall(large[:-1])
    host.stays_within_its_memory()
    host.serves_others()

    def is_served() -> bool:
        idle.sendall(large)
        reply = next_reply(idle)
        assert reply.HasField("release_reply") or (reply.call, reply.error.kind) == (2, "throttled")
        return reply.HasField("release_reply")

    eventually(is_served, what="the same tenant is served", every=0.2)
    host.frees_everything()
