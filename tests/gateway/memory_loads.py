"""Fills a gateway's --max-buffered-bytes with one kind of request, and measures the real process."""

import contextlib
import json
import re
import select
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple

from programs import Gateway, eventually
from raw_http import send, stream_of
from testbed import own_host

LINE = "lorem ipsum dolor sit amet, " * 2 + "\n"


class Load(NamedTuple):
    route: str
    body: dict[str, Any] | bytes | None
    answer: tuple[dict[str, Any], ...] = ({"delta": {"content": "ok"}},)
    content_type: str = "application/json"


def messages(count: int, content: object = LINE) -> list[dict[str, Any]]:
    return [{"role": ("user", "assistant")[number % 2], "content": content} for number in range(count)]


def tools(count: int) -> list[dict[str, Any]]:
    schema = {"type": "object", "properties": {name: {"type": "string"} for name in "abcdef"}, "required": ["a"]}
    return [{"type": "function", "name": f"t{n}", "description": LINE, "parameters": schema} for n in range(count)]


def history(gateway: Gateway, items: object) -> Load:
    stored = send(gateway, "/v1/responses", {"model": "m", "input": items}).json["id"]
    return Load("responses", {"previous_response_id": stored, "input": "And?"})


def upload(route: str, lines: int) -> Load:
    part = "--x\r\nContent-Disposition: form-data; name="
    form = f'{part}"purpose"\r\n\r\nuser_data\r\n{part}"file"; filename="a"\r\n\r\n{LINE * lines}\r\n--x--\r\n'
    return Load(route, form.encode(), content_type="multipart/form-data; boundary=x")


def document(gateway: Gateway, lines: int) -> Load:
    form = upload("files", lines)
    file = send(gateway, "/v1/files", form.body, {"Content-Type": form.content_type}).json["id"]
    return Load("responses", {"input": messages(1, [{"type": "input_file", "file_id": file}])})


def probabilities(tokens: int) -> Load:
    token = {"token": "word", "logprob": -1.5, "bytes": list(b"word")}
    choice = {"delta": {"content": "word"}, "logprobs": {"content": [token | {"top_logprobs": [token] * 5}]}}
    asked = {"input": "hi", "top_logprobs": 5, "include": ["message.output_text.logprobs"]}
    return Load("responses", asked, (choice,) * tokens)


# With the limit in MiB as `n`, several requests fit.
LOADS: dict[str, Callable[[Gateway, int], Load]] = {
    "small requests": lambda _, n: Load("responses", {"input": LINE}),
    "one text": lambda _, n: Load("responses", {"input": LINE * 1000 * n}),
    "short messages": lambda _, n: Load("responses", {"input": messages(100 * n)}),
    "tools": lambda _, n: Load("responses", {"input": "hi", "tools": tools(5 * n)}),
    "instructions": lambda _, n: Load("responses", {"input": "hi", "instructions": LINE * 300 * n}),
    "stored text": lambda gateway, n: history(gateway, LINE * 1000 * n),
    "stored messages": lambda gateway, n: history(gateway, messages(50 * n)),
    "stored document": lambda gateway, n: document(gateway, 500 * n),
    "long answers": lambda _, n: Load("responses", {"input": "hi"}, ({"delta": {"content": LINE * 100}},) * min(n, 30)),
    "log probabilities": lambda _, n: probabilities(min(5 * n, 200)),
    "chat": lambda _, n: Load("chat/completions", {"messages": messages(100 * n), "user": "ada"}),
    "token ids": lambda _, n: Load("completions", {"prompt": [1] * 700 * n, "user": "ada"}),
    "Anthropic's messages": lambda _, n: Load(
        "messages", {"messages": messages(50 * n, [{"type": "text", "text": LINE}])}
    ),
    "audio": lambda _, n: upload("audio/transcriptions", 2000 * n),
}


class HoldingEngine(ThreadingHTTPServer):
    """Holds the head of each reply back until `begin` is set, and its end until `finish` is."""

    request_queue_size = 1024

    def __init__(self) -> None:
        super().__init__((own_host(), 8000), Holder)
        self.url = f"http://{self.server_address[0]}:8000"
        self.arrived = []
        self.answered = []
        self.answer = b""
        self.begin = threading.Event()
        self.finish = threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class Holder(BaseHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass

    def do_GET(self) -> None:
        self.send_error(404)

    def do_POST(self) -> None:
        engine = self.server
        engine.arrived.append(len(self.rfile.read(int(self.headers["Content-Length"]))))
        engine.begin.wait()
        with contextlib.suppress(ConnectionError):
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + engine.answer)
        engine.answered.append(self)
        engine.finish.wait()
        with contextlib.suppress(ConnectionError):
            self.wfile.write(stream_of({"choices": [{"delta": {}, "finish_reason": "stop"}]}))


def mebibytes(gateway: Gateway, field: str) -> float:
    """Leaves out the pages of the program's file."""
    sizes = dict(re.findall(r"(\w+):\s+(\d+) kB", Path(f"/proc/{gateway.process.pid}/status").read_text()))
    return (int(sizes[field]) - int(sizes["RssFile"])) / 1024


def peak_ratio(name: str, limit: int, endpoint: str, *flags: object, crowd: int = 16) -> float:
    """Returns the peak above the idle process, as a multiple of a limit in MiB. `crowd` clients then come at once."""
    with (
        HoldingEngine() as engine,
        Gateway(engine.url, endpoint, "--max-buffered-bytes", f"{limit}MiB", *flags) as gateway,
        contextlib.ExitStack() as stack,
    ):
        engine.begin.set()
        engine.finish.set()
        history(gateway, "hi")
        idle = mebibytes(gateway, "VmRSS")
        load = LOADS[name](gateway, limit)
        for state in (engine.begin, engine.finish, engine.arrived, engine.answered):
            state.clear()
        engine.answer = stream_of(*({"choices": [choice]} for choice in load.answer))
        body = (
            json.dumps({"model": "m", "stream": True} | load.body).encode()
            if isinstance(load.body, dict)
            else load.body
        )
        admitted = []

        def request() -> HTTPConnection:
            client = stack.enter_context(contextlib.closing(HTTPConnection(gateway.host, 8100, timeout=120)))
            client.request("POST", f"/v1/{load.route}", body, {"Content-Type": load.content_type})
            return client

        def is_refused() -> bool:
            client = request()
            replies = select.poll()
            replies.register(client.sock, select.POLLIN)
            while len(engine.arrived) == len(admitted):
                if replies.poll(1):
                    assert (reply := client.getresponse()).status == 429, reply.read()
                    return True
            admitted.append(client)
            return False

        while not is_refused():
            assert len(admitted) <= 4 * limit, "each request takes at least 256 KiB"
        engine.begin.set()
        eventually(lambda: len(engine.answered) == len(admitted))
        engine.finish.set()
        ends = [client.getresponse().read() for client in admitted]
        assert len(ends) > 1 and any(re.search(b'response.completed|"stop"|message_stop', end) for end in ends)

        def finish(_: int) -> int:
            (reply := request().getresponse()).read()
            return reply.status

        with ThreadPoolExecutor(crowd) as pool:
            assert set(pool.map(finish, range(crowd))) <= {200, 429}
        return (mebibytes(gateway, "VmHWM") - idle) / limit
