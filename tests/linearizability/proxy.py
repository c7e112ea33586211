"""A proxy for gRPC that can hold or lose any request or reply of one client."""

import socket
import threading
from collections.abc import Callable
from contextlib import suppress

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_HEAD_BYTES = 9
HEADERS = 1


class Frames:
    """Follows one direction of an HTTP/2 connection."""

    def __init__(self, skipped: int) -> None:
        self._rest = b""
        self._skipped = skipped
        self._streams: set[bytes] = set()

    def begins_a_message(self, data: bytes) -> bool:
        """Returns whether these next bytes contain the first headers of a request or reply."""
        known = len(self._streams)
        data = self._rest + data
        at = self._skipped
        while at + FRAME_HEAD_BYTES <= len(data):
            if data[at + 3] == HEADERS:
                self._streams.add(data[at + 5 : at + FRAME_HEAD_BYTES])
            at += FRAME_HEAD_BYTES + int.from_bytes(data[at : at + 3])
        self._rest = data[at:]
        self._skipped = max(0, at - len(data))
        return len(self._streams) > known


class StepProxy:
    def __init__(self, target: str) -> None:
        self.on_step: Callable[[], bool] = lambda: True
        """Runs before each request and each reply passes. If it returns False, the connection breaks instead."""
        host, port = target.rsplit(":", 1)
        self._target = (host, int(port))
        self._abandoned: list[socket.socket] = []
        self._listener = socket.create_server((host, 0))
        self.address = "{}:{}".format(*self._listener.getsockname())
        threading.Thread(target=self._accept, daemon=True).start()

    def hang_up(self) -> None:
        """Tells the server which clients have gone. Until then, it does not cancel their requests."""
        while self._abandoned:
            _shut(self._abandoned.pop())

    def close(self) -> None:
        self.hang_up()
        _shut(self._listener)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection(self._target) as server:
            for each in (client, server):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=self._forward_requests, args=(client, server), daemon=True).start()
            self._forward(server, client, Frames(0))
            _shut(client)

    def _forward_requests(self, client: socket.socket, server: socket.socket) -> None:
        self._forward(client, server, Frames(len(PREFACE)))
        self._abandoned.append(server)

    def _forward(self, source: socket.socket, target: socket.socket, frames: Frames) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 18):
                if frames.begins_a_message(data) and not self.on_step():
                    _shut(source)
                    _shut(target)
                with suppress(OSError):
                    target.sendall(data)


def _shut(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
