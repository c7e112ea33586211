"""A grpcio client with a connection of its own and blocks of 1 MiB, for tests that need no model of the server."""

import random
from collections.abc import Iterator, Sequence
from typing import Any, Self

import grpc
from testbed import Kvkeepd

from stock.contents import LAYOUT
from stock.messages import Message, method

MIB = 1 << 20
OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    ("grpc.default_authority", "127.0.0.1"),
]


def metric(server: Kvkeepd, name: str) -> int:
    return server.ctl("status", check=False)["counters"][name]


class PlainClient:
    def __init__(
        self, target: str, token: str = "", options: Sequence[tuple[str, int]] = (), certificate: bytes | None = None
    ) -> None:
        if certificate:
            self.channel = grpc.secure_channel(target, grpc.ssl_channel_credentials(certificate), [*OPTIONS, *options])
        else:
            self.channel = grpc.insecure_channel(target, [*OPTIONS, *options])
        self.metadata = [("authorization", f"Bearer {token}")] if token else []
        layout = LAYOUT | {"groups": [{"all": {}, "tokens_per_part": 16, "ranks": 1, "size": {"up_to": MIB}}]}
        namespace = {"name": "plain", "layout": layout | {"tokens_per_block": 16}, "weights_id": "w"}
        self.handle = self.call("Blocks.RegisterNamespace", **namespace).handle

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.channel.close()

    def method(self, name: str) -> Any:
        """Returns grpcio's callable, which takes messages or their bytes."""
        found = method(name)
        requests = "stream" if found.streams_requests else "unary"
        replies = "stream" if found.streams_replies else "unary"
        return getattr(self.channel, f"{requests}_{replies}")(
            found.path,
            lambda request: request if isinstance(request, bytes) else request.SerializeToString(),
            found.reply.FromString,
        )

    @staticmethod
    def request(name: str, /, **fields: object) -> Message:
        return method(name).request(**fields)

    def call(self, name: str, /, **fields: object) -> Any:
        return self.method(name)(self.request(name, **fields), metadata=self.metadata)

    def session(self, session_id: str) -> dict[str, object]:
        return {"handle": self.handle, "session_id": session_id}

    @staticmethod
    def block(key: bytes) -> bytes:
        return random.Random(key).randbytes(MIB // 16) * 16

    def put_messages(self, keys: Sequence[bytes]) -> Iterator[Message]:
        blocks = [{"key": key, "parts": [{"length": MIB}]} for key in keys]
        reserve = {"handle": self.handle, "blocks": blocks, "retention": "RETENTION_KEEP"}
        yield self.request("Blocks.Put", reserve=reserve)
        for key in keys:
            yield self.request("Blocks.Put", data=self.block(key))

    def get(self, keys: Sequence[bytes]) -> Any:
        return self.call("Blocks.Get", handle=self.handle, items=[{"key": key} for key in keys])
