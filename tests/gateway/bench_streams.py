"""The CPU time that the gateway and nginx take for each token of 1,000 concurrent streams. Debian's nginx must be on the PATH.

  PROFILE=release ops/dev/run --script tests/gateway/bench_streams.py

This script is both the engine and the clients. In each step it writes one token to every stream, as a batching engine does, and reads
them all before the next step, so that no proxy can merge tokens. The proxies take turns.
"""

import json
import queue
import resource
import socket
import statistics
import threading
from pathlib import Path

from programs import Gateway, Program, Server
from raw_http import stream_of
from testbed import own_host

STREAMS, STEPS, ROUNDS = 1000, 30, 7
WORD = " word"
EVENT = stream_of(
    {
        "id": f"chatcmpl-{'0' * 32}",
        "object": "chat.completion.chunk",
        "created": 1_700_000_000,
        "model": "Qwen/Qwen3-8B",
    }
    | {"choices": [{"index": 0, "delta": {"content": WORD}, "logprobs": None, "finish_reason": None}]}
)
CHAT = {"model": "m", "stream": True, "messages": [{"role": "user", "content": "hi"}]}
RESPONSE = {"model": "m", "stream": True, "input": "hi", "store": False}


class Nginx(Program):
    def __init__(self, engine: str) -> None:
        self.engine = engine
        super().__init__()

    def command(self) -> list[object]:
        folders = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        (self.folder / "conf").write_text(f"""
            daemon off; master_process off; pid pid; error_log stderr notice; events {{ worker_connections 4096; }}
            http {{ {folders} access_log off; server {{ listen {self.host}:8100; location / {{
                proxy_pass {self.engine}; proxy_http_version 1.1; proxy_buffering off; proxy_read_timeout 30m;
            }} }} }}""")
        return ["nginx", "-e", "stderr", "-p", self.folder, "-c", "conf"]

    def is_ready(self) -> bool:
        return (self.folder / "pid").exists()


def accept(listener: socket.socket, streams: queue.Queue[socket.socket]) -> None:
    while True:
        connection = listener.accept()[0]
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if connection.recv(65536).startswith(b"POST /v1/chat"):
            connection.sendall(
                b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
            )
            streams.put(connection)
        else:
            connection.sendall(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            connection.close()


class Streams:
    def __init__(self, proxy: Program, route: str, body: object, accepted: queue.Queue[socket.socket]) -> None:
        self.proxy, self.clients, self.engines, text = proxy, [], [], json.dumps(body)
        request = f"POST /v1/{route} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(text)}\r\n\r\n{text}"
        for _ in range(STREAMS):
            self.clients.append(socket.create_connection((proxy.host, 8100), timeout=60))
            self.clients[-1].sendall(request.encode())
            self.engines.append(accepted.get(timeout=60))
        self.step()

    def step(self) -> None:
        chunk, word = b"%x\r\n%b\r\n" % (len(EVENT), EVENT), WORD.encode()
        for engine in self.engines:
            engine.sendall(chunk)
        for client in self.clients:
            while word not in (received := client.recv(8192)):
                assert received, "a stream has ended"

    def cpu_nanoseconds(self) -> int:
        threads = Path(f"/proc/{self.proxy.process.pid}/task").iterdir()
        return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads)

    def microseconds_per_token(self) -> float:
        before = self.cpu_nanoseconds()
        for _ in range(STEPS):
            self.step()
        return (self.cpu_nanoseconds() - before) / 1e3 / STEPS / STREAMS


def main() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    host, accepted = own_host(), queue.Queue()
    threading.Thread(target=accept, args=(socket.create_server((host, 8000)), accepted), daemon=True).start()
    engine = f"http://{host}:8000"
    with (
        Server() as server,
        Nginx(engine) as nginx,
        Gateway(engine, server.endpoint, "--metrics-listen", f"{host}:8101") as gateway,
    ):
        cases = {
            "nginx": Streams(nginx, "chat/completions", CHAT, accepted),
            "the gateway, passed": Streams(gateway, "chat/completions", CHAT, accepted),
            "the gateway, translated to Responses": Streams(gateway, "responses", RESPONSE, accepted),
        }
        rounds = [{name: case.microseconds_per_token() for name, case in cases.items()} for _ in range(ROUNDS)]
    for name in cases:
        time, ratios = statistics.median(each[name] for each in rounds), [each[name] / each["nginx"] for each in rounds]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"{name:<38}{time:6.1f} µs for each token, {statistics.median(ratios):.2f} times nginx ({spread})")


if __name__ == "__main__":
    main()
