"""Holds a program in a phase of its life, so that an event meets that phase on a machine of any speed."""

import contextlib
import os
import socket
import struct

VARIABLE = "LIFECYCLE_GATES"


def pass_through(phase: str) -> None:
    """Waits while the gate of this phase is closed. Signals have their usual effect meanwhile."""
    with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(OSError):
        connection.connect(f"{os.environ[VARIABLE]}/{phase}")
        if connection.recv(1):
            raise RuntimeError("the device is out of memory")


class Gate:
    """Is closed from its creation until `open`."""

    def __init__(self, phase: str) -> None:
        self._path = f"{os.environ[VARIABLE]}/{phase}"
        self._listener = socket.create_server(self._path, family=socket.AF_UNIX)
        self._listener.setblocking(False)
        self._held: socket.socket | None = None

    def waiter(self) -> int | None:
        """Returns the id of the process that has arrived first."""
        if not self._held:
            try:
                self._held = self._listener.accept()[0]
            except BlockingIOError:
                return None
        return struct.unpack("3i", self._held.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]

    def fail(self) -> None:
        self._held.send(b"!")

    def open(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
        self._listener.close()
        if self._held:
            self._held.close()
