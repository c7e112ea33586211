"""An engine that says what a test tells it to, for the answers that a small real model cannot be made to give."""

import json
import select
import threading
from collections import deque
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from testbed import own_host

MODEL = "scripted"
WAIT = object()
"""A step that lasts until `proceed` is set, or the client disconnects."""
CRASH = object()
"""A step that closes the connection."""


def call(index, call_id, name, arguments=""):
    return {"tool_calls": [{"index": index, "id": call_id, "function": {"name": name, "arguments": arguments}}]}


def arguments(index, text):
    return {"tool_calls": [{"index": index, "function": {"arguments": text}}]}


class ScriptedEngine(ThreadingHTTPServer):
    """Without a script, it answers `re: ` and the last message."""

    request_queue_size = 128

    def __init__(self):
        super().__init__((own_host(), 8000), Handler)
        self.url = f"http://{self.server_address[0]}:8000"
        self.reset()
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def reset(self):
        self.requests = []
        self.headers = []
        self.scripts = deque()
        self.waiting = threading.Event()
        self.proceed = threading.Event()
        self.cancelled = threading.Event()
        self.context = None
        """Longest prompt, in characters."""

    def say(self, *steps, finish="stop"):
        """Scripts one answer. A step is a text, a delta (which can bring its `logprobs`), WAIT or CRASH."""
        self.scripts.append((steps, finish))

    def prompt(self, index=-1):
        return [(message["role"], message["content"]) for message in self.requests[index]["messages"]]

    def __exit__(self, *_):
        self.proceed.set()
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def reply(self, status, body):
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def do_GET(self):
        model = {"id": MODEL, "object": "model", "created": 1, "owned_by": "tests"}
        self.reply(*((200, {"object": "list", "data": [model]}) if self.path == "/v1/models" else (404, {})))

    def do_POST(self):
        engine = self.server
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        engine.requests.append(request)
        engine.headers.append(self.headers)
        size = sum(len(message["content"]) for message in request["messages"])
        if request["model"] != MODEL:
            return self.reply(404, {"error": {"message": f"The model `{request['model']}` does not exist."}})
        if engine.context and size > engine.context:
            return self.reply(400, {"error": {"message": f"This model's maximum context length is {engine.context}."}})
        default = ["re: ", str(request["messages"][-1]["content"])[:20]], "stop"
        steps, finish = engine.scripts.popleft() if engine.scripts else default
        head = {"id": "chatcmpl-1", "created": 1, "model": MODEL}
        usage = {"prompt_tokens": size, "completion_tokens": len(steps), "total_tokens": size + len(steps)}
        if request.get("stream"):
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream")
            self.end_headers()
        message = {"role": "assistant", "content": ""}
        for step in steps:
            if step is CRASH or (step is WAIT and not self.wait()):
                return None
            delta = {} if step is WAIT else {"content": step} if isinstance(step, str) else step
            message["content"] += delta.get("content", "")
            for made in delta.get("tool_calls", ()):
                message.setdefault("tool_calls", []).append(made | {"type": "function"})
            if request.get("stream"):
                choice = {"index": 0, "delta": delta, "logprobs": delta.pop("logprobs", None), "finish_reason": None}
                self.event(head, choices=[choice])
        if not request.get("stream"):
            choice = {"index": 0, "message": message, "finish_reason": finish}
            return self.reply(200, head | {"object": "chat.completion", "choices": [choice], "usage": usage})
        self.event(head, choices=[{"index": 0, "delta": {}, "finish_reason": finish}])
        self.event(head, choices=[], usage=usage)
        return self.wfile.write(b"data: [DONE]\n\n")

    def event(self, head, **fields):
        self.wfile.write(f"data: {json.dumps(head | {'object': 'chat.completion.chunk'} | fields)}\n\n".encode())

    def wait(self):
        self.server.waiting.set()
        while not self.server.proceed.is_set():
            if select.select([self.connection], [], [], 0.01)[0]:
                self.server.cancelled.set()
                return False
        return True
