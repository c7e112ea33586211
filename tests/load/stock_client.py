"""A connector without the SDK, which follows docs/reference/grpc.md with grpcio."""

import threading
import time
from collections import defaultdict
from collections.abc import Iterable
from multiprocessing.connection import Connection

import grpc
from stock.libraries import channel_options
from stock.messages import Fields, Message, enum_name, message_class, method

from .actor import MISSES, PATIENT_SECONDS, Actor, Patience
from .cast import Role
from .journal import OK, Call, JournalWriter
from .prefixes import Prefix

PATIENT = Patience(PATIENT_SECONDS)
REPEAT_AFTER_SECONDS = 0.1
# Made once, before the processes are forked.
ErrorDetail = message_class("ErrorDetail")


def _reason(number: int) -> str | None:
    return enum_name("MissReason", number).removeprefix("MISS_REASON_").lower() if number else None


def _kind(running: grpc.Call) -> str:
    if detail := dict(running.trailing_metadata() or ()).get("kvkeep-error-bin"):
        return ErrorDetail.FromString(detail).kind
    return "late" if running.code() == grpc.StatusCode.DEADLINE_EXCEEDED else running.code().name.lower()


class StockClient(Actor):
    def __init__(self, role: Role, journal: JournalWriter, commands: Connection) -> None:
        super().__init__(role, journal, commands)
        options = channel_options("pick_first", role.name)
        self._channel = grpc.insecure_channel(f"ipv4:{role.access.address}", list(options.items()))
        self._metadata = [("authorization", f"Bearer {role.access.token}"), ("kvkeep-instance", role.instance.hex())]
        # It ties the leases to the connection, so that they end with this process.
        self._must("Hello", {"major": 1, "instance_id": role.instance})
        self._handle = self._must("RegisterNamespace", self.model.registration()).handle

    def check_memory(self) -> None:
        """The server has no access to it."""

    def _send(self, name: str, request: Fields | Iterable[Fields], patience: Patience, call: Call) -> list[Message]:
        """Returns the replies that have arrived, and notes a failure in `call`."""
        called = method(f"Blocks.{name}")
        form = "_".join("stream" if is_so else "unary" for is_so in (called.streams_requests, called.streams_replies))
        stub = getattr(self._channel, form)(called.path, called.encode, called.reply.FromString)
        start = stub if called.streams_replies else stub.future
        running = start(request, metadata=self._metadata, timeout=patience.deadline)
        if patience.cancel_after is not None:
            threading.Timer(patience.cancel_after, running.cancel).start()
        replies = []
        try:
            replies.extend(running if called.streams_replies else [running.result()])
        except (grpc.RpcError, grpc.FutureCancelledError):
            call.fail(_kind(running), running.details())
        return replies

    def _must(self, name: str, request: Fields) -> Message:
        with self.journal.call(name.lower()) as call:
            replies = self._send(name, request, PATIENT, call)
        assert replies, call
        return replies[0]

    def load(self, prefix: Prefix) -> None:
        request_id = self.draw.randbytes(8)
        query = {"request_id": request_id, "handle": self._handle, "keys": prefix.keys, "lease": {}}
        with self.call("lookup", prefix.name, prefix.blocks) as call:
            replies = self._send("Lookup", {"queries": [query | {"want_statuses": True}]}, self.patience(), call)
            found = replies[0].results[0] if replies else None
            if found and (found.error.kind or _reason(found.reason) not in MISSES):
                call.fail(found.error.kind or _reason(found.reason), found.error.message)
        if found and found.prefix_blocks:
            self._get(prefix.first(found.prefix_blocks), found)
        if not found or found.lease.lease_id:
            # gRPC does not tell the server whether its reply has arrived in time, so this is up to the client.
            self._must("Release", {"request_ids": [request_id]})

    def _get(self, prefix: Prefix, found: Message) -> None:
        items = [{"key": key, "rank": rank} for key in prefix.keys for rank in self.role.ranks]
        request = {"handle": self._handle, "items": items, "lease_id": found.lease.lease_id}
        is_local = "TIER_REMOTE" not in (enum_name("Tier", tier) for tier in found.tiers)
        promised = found.lease.blocks * len(self.role.ranks) if is_local else 0
        with self.call("get", prefix.name, prefix.blocks) as call:
            replies = self._send("Get", request, self.patience(), call)
            for reply in replies:
                reason = _reason(reply.reason)
                if reason not in MISSES or (reason and reply.item < promised):
                    call.fail(reason, f"part {reply.item}, of which {promised} are leased")
            if call.outcome == OK and sum(bool(reply.last or reply.reason) for reply in replies) < len(items):
                call.fail("cut short")
        chunks = defaultdict(list)
        for reply in replies:
            chunks[reply.item].append(reply.data)
        hits = [reply.item for reply in replies if reply.last and not reply.reason]
        for item in hits:
            self.model.verify(items[item]["key"], items[item]["rank"], b"".join(chunks[item]))
        self.journal.count("verified parts: stock gRPC", len(hits))

    def store(self, prefix: Prefix, retention: str) -> None:
        parts = [{"rank": rank, "length": self.model.part_bytes} for rank in self.role.ranks]
        reserve = {
            "handle": self._handle,
            "blocks": [{"key": key, "parts": parts} for key in prefix.keys],
            "durability": "DURABILITY_DURABLE" if retention == "durable" else "DURABILITY_CACHED",
            "retention": "RETENTION_BEST_EFFORT" if retention == "cached" else "RETENTION_KEEP",
        }
        contents = [self.model.content(key, rank) for key in prefix.keys for rank in self.role.ranks]
        patience = self.patience()
        while True:
            with self.call("put", prefix.name, prefix.blocks, retention) as call:
                if patience == PATIENT and self.draw.random() < 0.4:
                    self._put_in_steps(reserve, contents, call)
                else:
                    self._send(
                        "Put", iter([{"reserve": reserve}, *({"data": data} for data in contents)]), patience, call
                    )
            # The manual asks for this loop. The oracle judges each attempt.
            if call.outcome != "throttled" or retention == "cached" or not self.role.is_healthy:
                return
            time.sleep(REPEAT_AFTER_SECONDS)

    def _put_in_steps(self, reserve: Fields, contents: list[bytes], call: Call) -> None:
        """Only a patient victim does this. It stores what the first reserve has granted."""
        self.journal.count("puts: in three calls")
        for reserved in self._send("Reserve", reserve, PATIENT, call):
            answers = list(zip(reserved.answers, contents))
            writes = [
                {"reservation_id": a.slot.reservation_id, "data": data} for a, data in answers if a.HasField("slot")
            ]
            ids = [number for a, _ in answers if (number := a.slot.reservation_id or a.upgrade.reservation_id)]
            if len(ids) + sum(answer.HasField("present") for answer, _ in answers) < len(contents):
                call.fail("partly granted")
            self._send("Write", iter(writes), PATIENT, call)
            for committed in self._send("Commit", {"parts": [{"reservation_id": n} for n in ids]}, PATIENT, call):
                for result in (result for result in committed.results if result.error.kind):
                    call.fail(result.error.kind, result.error.message)
            self._must("Release", {"lease_ids": [reserved.lease_id], "reservation_ids": ids})
