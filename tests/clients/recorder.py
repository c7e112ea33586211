"""Listens at the address of the docs, passes everything to a gateway or an engine, and records the turns."""

import contextlib
import http.client
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import urlsplit

from references import events_of

ADDRESS = ("127.0.0.1", 8100)


class Recorded(NamedTuple):
    route: str
    request: dict
    status: int
    reply: bytes

    def objects(self) -> list[dict]:
        return events_of(self.reply) or [json.loads(self.reply)]

    def tokens(self) -> tuple[int, int]:
        """Returns those of the prompt, and how many of them were cached."""
        for event in reversed(self.objects()):
            match event.get("response") or event.get("message") or event:
                case {"usage": {"input_tokens": prompt, "input_tokens_details": {"cached_tokens": cached}}}:
                    return prompt, cached
                case {"usage": {"input_tokens": new, "cache_read_input_tokens": cached}} | {
                    "timings": {"prompt_n": new, "cache_n": cached}
                }:
                    return new + cached, cached
        raise AssertionError(f"no usage in {self.reply}")


class Recorder(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, target: str) -> None:
        super().__init__(ADDRESS, Passing)
        self.target = urlsplit(target).netloc
        self.turns = []
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class Passing(BaseHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with contextlib.closing(http.client.HTTPConnection(self.server.target)) as connection:
            connection.request(self.command, self.path, body or None, dict(self.headers))
            reply = connection.getresponse()
            content = reply.read()
        if (route := urlsplit(self.path).path.rpartition("/")[2]) in ("responses", "completions", "messages"):
            self.server.turns.append(Recorded(route, json.loads(body), reply.status, content))
        self.send_response_only(reply.status)
        for name, value in reply.getheaders():
            if name.lower() not in ("transfer-encoding", "connection", "keep-alive", "content-length"):
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_POST = do_HEAD = do_GET
