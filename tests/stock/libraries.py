"""Channels of grpcio and grpc-js behind one interface, with the documented service config and default message limits."""

import itertools
import json
import subprocess
import threading
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import grpc
from testbed import ROOT, clean_environment

from stock import tools
from stock.messages import Fields, Message, Method

CALL_SECONDS = 60


def channel_options(policy: str, pool: str) -> Fields:
    """Both libraries share connections among the channels with equal options, and therefore with the same `pool`."""
    config = json.loads((ROOT / "proto/examples/service-config.json").read_text())
    return {
        "grpc.service_config": json.dumps(config | {"loadBalancingConfig": [{policy: {}}]}),
        "grpc.default_authority": "localhost",
        "grpc.primary_user_agent": pool,
        "grpc.enable_http_proxy": 0,
        "grpc.max_reconnect_backoff_ms": 2000,
        "grpc.keepalive_time_ms": 10_000,
        # By default, each restart would cost a second or more.
        "grpc.initial_reconnect_backoff_ms": 100,
    }


@dataclass
class Call:
    """A call that has begun. A stream of requests holds back its last message until `finish`."""

    method: Method
    finish: Callable[[], object] = lambda: None
    cancel: Callable[[], object] = lambda: None
    replies: list[Message] = field(default_factory=list)
    code: str = "RUNNING"
    details: str = ""
    is_abandoned: bool = False
    _changed: threading.Condition = field(default_factory=threading.Condition)

    def abandon(self) -> None:
        self.is_abandoned = True
        self.cancel()

    def add_reply(self, encoded: bytes) -> None:
        with self._changed:
            self.replies.append(self.method.reply.FromString(encoded))
            self._changed.notify()

    def end(self, code: str, details: str) -> None:
        with self._changed:
            self.details = details
            self.code = code
            self._changed.notify()

    def wait(self, for_reply: bool = False) -> None:
        """Waits for the end, or optionally only for the first reply."""
        with self._changed:
            if not self._changed.wait_for(
                lambda: self.code != "RUNNING" or (for_reply and self.replies), 2 * CALL_SECONDS
            ):
                raise TimeoutError(f"{self.method.path} has outlived its deadline")

    def __str__(self) -> str:
        return f"{self.code} {self.details}".strip()


class GrpcioChannel:
    def __init__(self, target: str, options: Fields) -> None:
        self._channel = grpc.insecure_channel(target, list(options.items()))

    def start(self, method: Method, requests: list[Fields], metadata: dict[str, str]) -> Call:
        may_finish = threading.Event()

        def send() -> Iterator[Fields]:
            yield from requests[:-1]
            may_finish.wait()
            yield requests[-1]

        def receive() -> None:
            try:
                for reply in running if method.streams_replies else [running.result()]:
                    call.add_reply(reply)
            except (grpc.RpcError, grpc.FutureCancelledError):
                pass
            may_finish.set()
            call.end(running.code().name, running.details() or "")

        options = {"metadata": list(metadata.items()), "timeout": CALL_SECONDS}
        if method.streams_requests:
            running = self._channel.stream_unary(method.path, method.encode).future(send(), **options)
        elif method.streams_replies:
            running = self._channel.unary_stream(method.path, method.encode)(requests[0], **options)
        else:
            running = self._channel.unary_unary(method.path, method.encode).future(requests[0], **options)
        call = Call(method, may_finish.set, running.cancel)
        threading.Thread(target=receive, daemon=True).start()
        return call

    def close(self) -> None:
        self._channel.close()


class NodeProcess:
    """Runs grpc_js.cjs."""

    def __init__(self) -> None:
        self.ids = itertools.count()
        self.calls: dict[int, Call] = {}
        self._process = subprocess.Popen(
            [tools.node(), Path(__file__).with_name("grpc_js.cjs")],
            env=clean_environment() | {"NODE_PATH": str(tools.node_modules())},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        threading.Thread(target=self._receive, daemon=True).start()

    def send(self, command: str, **parameters: object) -> None:
        print(json.dumps([command, parameters]), file=self._process.stdin, flush=True)

    def _receive(self) -> None:
        for event in map(json.loads, self._process.stdout):
            if "reply" not in event:
                self.calls.pop(event["call"]).end(event["code"], event["details"])
            elif call := self.calls.get(event["call"]):
                call.add_reply(b64decode(event["reply"]))

    def close(self) -> None:
        self._process.stdin.close()
        self._process.wait()


class GrpcJsChannel:
    def __init__(self, node: NodeProcess, target: str, options: Fields) -> None:
        self._node = node
        self._id = next(node.ids)
        node.send("open", channel=self._id, target=target, options=options)

    def start(self, method: Method, requests: list[Fields], metadata: dict[str, str]) -> Call:
        number = next(self._node.ids)
        send = partial(self._node.send, call=number)
        encoded = [b64encode(method.encode(request)).decode() for request in requests]
        call = Call(method, cancel=partial(send, "cancel"))
        if method.streams_requests:
            call.finish = partial(send, "finish", request=encoded.pop())
        self._node.calls[number] = call
        send(
            "start",
            channel=self._id,
            path=method.path,
            streamsRequests=method.streams_requests,
            streamsReplies=method.streams_replies,
            requests=encoded,
            metadata=metadata,
            seconds=CALL_SECONDS,
        )
        return call

    def close(self) -> None:
        self._node.send("close", channel=self._id)


Channel = GrpcioChannel | GrpcJsChannel
