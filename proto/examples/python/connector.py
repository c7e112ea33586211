"""A connector for a model with one part per block. It needs only grpcio and the code generated from the .proto files."""

import os
import random
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TypeVar

import grpc
from kvkeep.v1 import blocks_pb2, blocks_pb2_grpc, sessions_pb2, sessions_pb2_grpc, types_pb2

T = TypeVar("T")

SERVICE_CONFIG = Path(__file__).resolve().parents[1] / "service-config.json"
TRANSIENT = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.DEADLINE_EXCEEDED}
RETRY_SECONDS = 120
BLOCKS_PER_CALL = 16
CHUNK_BYTES = 1 << 20
CHECKSUM_BYTES = 64 << 10


def open_channel(target: str, authority: str | None) -> grpc.Channel:
    """Uses TLS if KVKEEP_CA names a certificate file."""
    options = [
        ("grpc.service_config", SERVICE_CONFIG.read_text()),
        ("grpc.max_reconnect_backoff_ms", 2000),
        ("grpc.keepalive_time_ms", 10_000),
    ]
    if authority:
        options.append(("grpc.default_authority", authority))
    if ca_file := os.environ.get("KVKEEP_CA"):
        return grpc.secure_channel(target, grpc.ssl_channel_credentials(Path(ca_file).read_bytes()), options)
    return grpc.insecure_channel(target, options)


def retry(call: Callable[[], T]) -> T:
    """Repeats a whole call, because gRPC's own retries cover neither a large put nor a stream that has begun."""
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        try:
            return call()
        except grpc.RpcError as error:
            if not is_transient(error) or time.monotonic() > deadline:
                raise
            print(f"retrying after {error.code().name}", file=sys.stderr)
        time.sleep(random.uniform(0.5, 1))


def is_transient(error: grpc.RpcError) -> bool:
    # A proxy resets a stream whose node has failed, which gRPC reports as INTERNAL.
    return error.code() in TRANSIENT or (error.code() == grpc.StatusCode.INTERNAL and not error_kind(error))


def error_kind(error: grpc.RpcError) -> str:
    """Returns an empty text if the error comes from gRPC or a proxy."""
    trailer = dict(error.trailing_metadata() or ()).get("kvkeep-error-bin", b"")
    return str(types_pb2.ErrorDetail.FromString(trailer).kind)


def checksums(part: bytes) -> list[int]:
    return [zlib.crc32(part[start : start + CHECKSUM_BYTES]) for start in range(0, len(part), CHECKSUM_BYTES)]


class Connector:
    def __init__(self, channel: grpc.Channel, name: str, layout: Mapping[str, object], weights_id: str) -> None:
        """Registers the namespace. Every call carries the access token in KVKEEP_TOKEN, if there is one."""
        token = os.environ.get("KVKEEP_TOKEN")
        self._metadata = [("authorization", f"Bearer {token}")] if token else []
        self._blocks = blocks_pb2_grpc.BlocksStub(channel)
        self._sessions = sessions_pb2_grpc.SessionsStub(channel)
        request = blocks_pb2.RegisterNamespaceRequest(name=name, layout=layout, weights_id=weights_id)
        reply = self._call(self._blocks.RegisterNamespace, request)
        if not reply.weights_current:
            raise RuntimeError(f"{name} has the weights {reply.weights_id}: call UpdateWeights, or choose another name")
        self._handle = reply.handle

    def load(self, keys: list[bytes]) -> list[bytes]:
        """Returns the blocks of the longest stored prefix."""
        request = blocks_pb2.LookupRequest(queries=[{"handle": self._handle, "keys": keys}])
        result = self._call(self._blocks.Lookup, request).results[0]
        if result.HasField("error"):
            raise RuntimeError(f"{result.error.kind}: {result.error.message}")
        found = keys[: result.prefix_blocks]
        blocks: list[bytes] = []
        for first in range(0, len(found), BLOCKS_PER_CALL):
            for block in retry(partial(self._get, found[first : first + BLOCKS_PER_CALL])):
                if block is None:
                    return blocks
                blocks.append(block)
        return blocks

    def store(self, keys: list[bytes], blocks: list[bytes], first_block: int) -> None:
        """Takes all blocks of a prompt, and puts those from `first_block` on."""
        for first in range(first_block, len(keys), BLOCKS_PER_CALL):
            retry(partial(self._put, keys, blocks, first))

    def save(self, session_id: str, token_ids: list[int], keys: list[bytes]) -> int:
        """Saves a whole conversation durably, and returns the number of blocks that are missing at its end."""
        request = sessions_pb2.SaveSessionRequest(
            name={"handle": self._handle, "session_id": session_id},
            token_ids=token_ids,
            keys=keys,
            durability=types_pb2.DURABILITY_DURABLE,
        )
        return int(self._call(self._sessions.Save, request).missing_blocks)

    def history(self, session_id: str) -> list[int]:
        """Returns the token ids of a session, or none if it does not exist."""
        name = {"handle": self._handle, "session_id": session_id}
        token_ids: list[int] = []
        while True:
            request = sessions_pb2.TokensRequest(name=name, first_token=len(token_ids))
            try:
                reply = self._call(self._sessions.Tokens, request)
            except grpc.RpcError as error:
                if error_kind(error) == "unknown_session":
                    return []
                raise
            if reply.damaged:
                raise RuntimeError(f"the session {session_id} has lost token ids: save the whole conversation again")
            token_ids += reply.token_ids
            if len(token_ids) >= reply.total:
                return token_ids

    def _call(self, method: Callable[..., T], request: object) -> T:
        return retry(lambda: method(request, metadata=self._metadata))

    def _get(self, keys: list[bytes]) -> list[bytes | None]:
        """Returns None for a miss: without a lease, a block can be evicted after its lookup."""
        request = blocks_pb2.GetRequest(handle=self._handle, items=[{"key": key} for key in keys])
        replies: list[list[blocks_pb2.GetReply]] = [[] for _ in keys]
        for reply in self._blocks.Get(request, metadata=self._metadata):
            replies[reply.item].append(reply)
        return [_assemble(chunks) for chunks in replies]

    def _put(self, keys: list[bytes], blocks: list[bytes], first: int) -> None:
        batch = slice(first, first + BLOCKS_PER_CALL)
        reserve = blocks_pb2.ReserveRequest(
            handle=self._handle,
            parent_key=keys[first - 1] if first else b"",
            first_block=first,
            blocks=[{"key": key, "parts": [{"length": len(block)}]} for key, block in zip(keys[batch], blocks[batch])],
        )
        self._blocks.Put(_put_messages(reserve, blocks[batch]), metadata=self._metadata)


def _assemble(chunks: list[blocks_pb2.GetReply]) -> bytes | None:
    if chunks[-1].status != types_pb2.PART_STATUS_HIT:
        return None
    part = b"".join(chunk.data for chunk in chunks)
    return part if checksums(part) == list(chunks[0].crc32) else None


def _put_messages(reserve: blocks_pb2.ReserveRequest, parts: list[bytes]) -> Iterator[blocks_pb2.PutRequest]:
    yield blocks_pb2.PutRequest(reserve=reserve, crc32=[checksum for part in parts for checksum in checksums(part)])
    for part in parts:
        for start in range(0, len(part), CHUNK_BYTES):
            yield blocks_pb2.PutRequest(data=part[start : start + CHUNK_BYTES])
