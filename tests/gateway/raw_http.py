"""A client that sends exactly what it is given, and an engine that records exactly what it gets."""

import contextlib
import json
import threading
from http.client import HTTPConnection, HTTPMessage
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from testbed import own_host


class Message(NamedTuple):
    start: int | str
    """The status of a reply, or the method and target of a request."""
    headers: HTTPMessage
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def events(self) -> list[Any]:
        return [json.loads(line[6:]) for line in self.body.split(b"\n") if line.startswith(b"data: {")]


def send(program: Any, target: str, body: object = None, headers: Any = (), method: str = "") -> Message:
    """`program` is an address, or has one as its `url`."""
    headers = dict(headers)
    if isinstance(body, dict | list):
        body = json.dumps(body)
        headers = {"Content-Type": "application/json"} | headers
    address = urlsplit(getattr(program, "url", program)).netloc
    with contextlib.closing(HTTPConnection(address, timeout=120)) as connection:
        connection.request(method or ("GET" if body is None else "POST"), target, body, headers)
        reply = connection.getresponse()
        return Message(reply.status, reply.headers, reply.read())


def stream_of(*events: object) -> bytes:
    return "".join(f"data: {json.dumps(event)}\n\n" for event in events).encode()


class RecordingEngine(ThreadingHTTPServer):
    """Answers `{}`, unless `replies` has a status, headers and body for the target. A list is sent as chunks."""

    def __init__(self) -> None:
        super().__init__((own_host(), 8000), Recorder)
        self.url = f"http://{self.server_address[0]}:8000"
        self.replies: dict[str, tuple[int, dict[str, str], Any]] = {}
        self.requests: list[Message] = []
        """Without those that the gateway makes for itself."""
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class Recorder(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_: object) -> None:
        pass

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if "X-Request-ID" in self.headers:
            self.server.requests.append(Message(self.requestline.rpartition(" ")[0], self.headers, body))
        status, headers, body = self.server.replies.get(self.path, (200, {}, {}))
        self.send_response(status)
        for header in ({"Connection": "close", "Transfer-Encoding": "chunked"} | headers).items():
            self.send_header(*header)
        self.end_headers()
        if status == 101:
            self.wfile.write(self.rfile.readline().upper())
            return
        body = json.dumps(body).encode() if isinstance(body, dict) else body
        with contextlib.suppress(ConnectionError):
            for chunk in [*(body if isinstance(body, list) else [body]), b""]:
                self.wfile.write(b"%x\r\n%b\r\n" % (len(chunk), chunk))

    do_POST = do_PUT = do_DELETE = do_GET
