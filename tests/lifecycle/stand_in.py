"""`vllm serve` without a model: an API server, an engine core and a worker, which start, drain and fail as vLLM's do.

- The API server binds its port first, and listens once the core is ready. A core that ends before that is an error, and one that
  ends later makes it exit with 0. It answers a signal by giving the core `--shutdown-timeout` seconds, and then kills both others.
- With a worker, the core needs free space in /dev/shm, where a kill leaves a small file. It ends with the worker, but does not notice
  the API server's death.
- The worker notices the core's death only after it has loaded the model.
"""

import argparse
import contextlib
import hashlib
import json
import multiprocessing
import os
import signal
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing.connection import wait

from .client import PROMPT, TOKENS
from .gates import pass_through

SHM_BYTES = 240 << 20
QUEUE_BYTES = 100 << 10
ABORT_SECONDS = 0.2
"""How long a core may take to end after a failed start. vLLM allows 5 s."""
STOPS = (signal.SIGTERM, signal.SIGINT)
FORK = multiprocessing.get_context("fork")


def become(title, handler):
    with open("/proc/self/comm", "w") as name:
        name.write(title)
    for number in STOPS:
        signal.signal(number, handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOPS)


def generate(prompt):
    # The gateway sends requests of its own.
    if prompt == PROMPT:
        pass_through("answering")
    return list(hashlib.sha256(prompt.encode()).digest()[:TOKENS])


def run_worker(core, inherited):
    become("VLLM::Worker", lambda *_: sys.exit())
    for each in inherited:
        each.close()
    pass_through("loading")
    with contextlib.suppress(EOFError, ConnectionError):
        core.send("ready")
        while True:
            core.send(generate(core.recv()))


class Connector:
    """Saves each request to its session in the background, with the real connector's queue."""

    def __init__(self, options):
        import logging

        import kvkeep
        from kvkeep.connectors.conversations import Conversations
        from kvkeep.connectors.hints import HintReader

        group = kvkeep.Group(TOKENS, 4096)
        layout = kvkeep.KvLayout(
            "model", [group], dtype="bf16", memory_layout="test", hash_algorithm="test", tokens_per_block=TOKENS
        )
        self._namespace = kvkeep.Client(options["endpoint"], liveness_timeout=20).namespace("model", layout, "weights")
        durability = next((kind for kind in ("durable", "persistent") if options.get(f"{kind}_sessions")), "cached")
        log = logging.getLogger()
        self._hints = HintReader(log)
        self._queue = Conversations(lambda: self._namespace, id, log, durability=durability, max_save_seconds=30)

    def save(self, request, tokens):
        """Returns whether the server is there."""
        hints = self._hints.read(request.get("kv_transfer_params", {}).get("kvkeep"), request["session"])
        key = hashlib.sha256(bytes(tokens)).digest()
        if self._namespace.put_from([key], [bytes(4096)]).error:
            return False
        if hints.session:
            self._queue.append(hints, tokens, key, len(key))
        return True

    def close(self):
        self._queue.close()


def start_worker(api):
    space = os.statvfs("/dev/shm")
    if (free := space.f_bavail * space.f_frsize) < SHM_BYTES:
        raise RuntimeError(f"Insufficient space in /dev/shm: {free >> 20} MiB free")
    worker, theirs = FORK.Pipe()
    FORK.Process(target=run_worker, args=(theirs, [worker, api])).start()
    theirs.close()
    worker.recv()
    return worker


def run_core(flags, api, listener):
    signals, signalled = FORK.Pipe(duplex=False)
    become("VLLM::EngineCore", lambda *_: signalled.send(None))
    listener.close()
    worker = None
    if flags.distributed_executor_backend == "uni":
        pass_through("loading")
    else:
        worker = start_worker(api)
    with contextlib.ExitStack() as cleanup:
        workers = [cleanup.enter_context(worker)] if worker else []
        if worker:
            queue = f"/dev/shm/psm_{os.urandom(4).hex()}"
            with open(queue, "wb") as file:
                file.write(bytes(QUEUE_BYTES))
            cleanup.callback(os.unlink, queue)
        connector = None
        if flags.kv_transfer_config.get("kv_connector") == "KVKeepConnector":
            connector = Connector(flags.kv_transfer_config["kv_connector_extra_config"])
            cleanup.callback(connector.close)
        api.send("ready")
        while wait([api, signals, *workers]) == [api]:
            request = api.recv()
            prompt = request["messages"][-1]["content"]
            if worker:
                worker.send(prompt)
            tokens = worker.recv() if worker else generate(prompt)
            if signals.poll() and not flags.shutdown_timeout:
                return
            api.send((tokens, connector and not connector.save(request, tokens)))


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def reply(self, status, kind, text):
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.end_headers()
        self.wfile.write(text.encode())

    def do_GET(self):
        models = {"object": "list", "data": [{"id": "model", "object": "model", "created": 1, "owned_by": "vllm"}]}
        pages = {"/health": "", "/v1/models": json.dumps(models)}
        if self.path == "/metrics":
            pages[self.path] = f"vllm:kvkeep_uncached_requests_total {self.server.uncached}\n"
        self.reply(200 if self.path in pages else 404, "application/json", pages.get(self.path, "{}"))

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path != "/v1/chat/completions":
            return self.reply(404, "application/json", "{}")
        with self.server.answering:
            try:
                self.server.core.send(request | {"session": self.headers["X-Session-ID"]})
                tokens, is_uncached = self.server.core.recv()
            except (EOFError, OSError):
                return self.reply(500, "application/json", json.dumps({"error": {"message": "the engine is dead"}}))
            self.server.uncached += bool(is_uncached)
            head = {"id": "chatcmpl-1", "created": 1, "model": "model", "object": "chat.completion.chunk"}
            choice = {"index": 0, "delta": {"content": bytes(tokens).hex()}, "finish_reason": "length"}
            usage = {"prompt_tokens": 1, "completion_tokens": TOKENS, "total_tokens": TOKENS + 1}
            events = [json.dumps(head | each) for each in ({"choices": [choice]}, {"choices": [], "usage": usage})]
            return self.reply(200, "text/event-stream", "".join(f"data: {each}\n\n" for each in [*events, "[DONE]"]))


def shut_down(core, seconds):
    core.terminate()
    core.join(seconds)
    if core.is_alive():
        with contextlib.suppress(OSError), open(f"/proc/{core.pid}/task/{core.pid}/children") as children:
            for child in children.read().split():
                os.kill(int(child), signal.SIGKILL)
        core.kill()
        core.join()


def wait_for_engine_startup(connection):
    try:
        connection.recv()
    except EOFError:
        raise RuntimeError("Engine core initialization failed. See root cause above.") from None


def parse_args():
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--host")
    parser.add_argument("--port", type=int)
    parser.add_argument("--shutdown-timeout", type=int, default=0)
    parser.add_argument("--distributed-executor-backend")
    parser.add_argument("--kv-transfer-config", type=json.loads, default={})
    return parser.parse_known_args()[0]


def main():
    pass_through("importing")
    flags = parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    server = ThreadingHTTPServer((flags.host, flags.port), Handler, bind_and_activate=False)
    server.server_bind()
    server.answering = threading.Lock()
    server.uncached = 0
    server.core, theirs = FORK.Pipe()
    core = FORK.Process(target=run_core, args=(flags, theirs, server.socket))
    # A signal must not come between the core's start and the code that would end it.
    signal.pthread_sigmask(signal.SIG_BLOCK, STOPS)
    core.start()
    theirs.close()
    signals, signalled = FORK.Pipe(duplex=False)
    try:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOPS)
        wait_for_engine_startup(server.core)
        for number in STOPS:
            signal.signal(number, lambda *_: signalled.send(None))
    except BaseException:
        shut_down(core, ABORT_SECONDS)
        raise
    server.server_activate()
    threading.Thread(target=server.serve_forever, daemon=True).start()
    wait([signals, core.sentinel])
    shut_down(core, flags.shutdown_timeout)
    server.answering.acquire()


if __name__ == "__main__":
    main()
