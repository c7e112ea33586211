"""A TCP relay between gateway and engine, which learns from the engine's own replies what it has computed."""

import contextlib
import json
import re
import select
import socket
import threading
from dataclasses import dataclass

from testbed import own_host

CONNECTIONS = 16
WITHOUT_TASK = (b"GET /props", b"GET /models", b"GET /v1/models")


@dataclass
class Exchange:
    request: bytes = b""
    reply: bytes = b""
    is_closed: bool = False

    @property
    def body(self):
        return json.loads(self.request.partition(b"\r\n\r\n")[2])

    @property
    def answer(self):
        """The body of the reply. A router ends its chunks anywhere, and JSON contains no raw line break."""
        return re.sub(rb"(?:^|\r\n)[0-9a-f]+\r\n", b"", self.reply.partition(b"\r\n\r\n")[2])

    @property
    def is_forwarded(self):
        return self.request.startswith(b"POST /v1/")

    @property
    def computed(self):
        """The prompt tokens that the engine has computed for this request."""
        return int([0, *re.findall(rb'"prompt_n":(\d+)', self.answer)][-1])


class Relay:
    def __init__(self, host, port):
        self.target = (host, port)
        self.listener = socket.create_server((own_host(), 0))
        self.url = "http://{}:{}".format(*self.listener.getsockname())
        self.exchanges = []
        self.gate = threading.Lock()
        """Whoever holds it delays the requests that give the engine a task."""
        self.stall_after, self.has_stalled = None, False
        """Streams stall after so many bytes, because a tiny model finishes before a client can cancel."""
        for _ in range(CONNECTIONS):
            threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                self.serve(self.listener.accept()[0])

    def serve(self, gateway):
        exchange = None
        with contextlib.suppress(OSError), gateway, socket.socket() as engine:
            engine.connect(self.target)
            for each in (gateway, engine):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := (source := select.select([gateway, engine], [], [])[0][0]).recv(1 << 16):
                if source is gateway:
                    if not exchange or exchange.reply:
                        exchange = Exchange()
                        limit = self.stall_after
                        with contextlib.nullcontext() if data.startswith(WITHOUT_TASK) else self.gate:
                            self.exchanges.append(exchange)
                    exchange.request += data
                    engine.sendall(data)
                    continue
                exchange.reply += data
                if limit is not None and exchange.is_forwarded:
                    # The engine finishes, so that its slot does not depend on when it notices the cancellation.
                    while data := engine.recv(1 << 16):
                        exchange.reply += data
                    gateway.sendall(exchange.reply[: min(limit, exchange.reply.rfind(b"data: {"))])
                    self.has_stalled = True
                    gateway.recv(1)
                    break
                gateway.sendall(data)
        if exchange:
            exchange.is_closed = True

    def is_idle(self):
        return all(each.reply or each.is_closed for each in self.exchanges)

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
