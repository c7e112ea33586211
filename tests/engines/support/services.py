"""Engines that serve HTTP, started as users start them, and the programs in front of them."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import urllib.request

import psutil
import vllm_on_cpu
from harness import BLOCK, HERE, MODELS, free_port, shared_memory, wait_until
from quick_engine import ENVIRONMENT

_FLAGS = (
    f"--host 127.0.0.1 --tokenizer {MODELS / 'small'} --dtype float32 --enforce-eager --block-size {BLOCK} "
    f"--max-model-len 2048 --kv-cache-memory-bytes {64 << 20} --distributed-executor-backend uni"
)


class Services:
    """Python programs, which are killed at the end of a `with` block."""

    def __init__(self, folder):
        self._folder = folder
        self._started = []

    def start(self, arguments, health=None, path=None, **variables):
        """`health`: port and path that answer when it is ready. `path`: a further folder with packages."""
        environment = os.environ | ENVIRONMENT | {"VLLM_ENABLE_V1_MULTIPROCESSING": "1"} | variables
        if path:
            environment["PYTHONPATH"] += f"{os.pathsep}{path}"
        log = self._folder / f"service-{len(list(self._folder.glob('service-*')))}.log"
        with log.open("w") as file:
            command = [sys.executable, *map(str, arguments)]
            process = subprocess.Popen(command, env=environment, stdout=file, stderr=file, start_new_session=True)
        self._started.append((process, health, log))

    def engine(self, model, *flags, port=None):
        """Starts `kvkeep serve` with a tiny model, and returns its port."""
        return self.serve(vllm_on_cpu.INSTALLED, model, *_FLAGS.split(), *flags, port=port)

    def serve(self, release, *arguments, port=None, **variables):
        """Starts `kvkeep serve` with a release of vLLM, and returns its port."""
        port = port or free_port()
        path = os.pathsep.join([str(vllm_on_cpu.folder_of(release)), os.environ["PYTHONPATH"], str(HERE)])
        variables |= vllm_on_cpu.variables_of(release) | {"PYTHONPATH": path, "VLLM_WORKER_MULTIPROC_METHOD": "fork"}
        self.start(["-m", "kvkeep", "serve", *arguments, "--port", port], f"{port}/health", **variables)
        return port

    def wait(self):
        for process, health, log in self._started:
            if health:
                wait_until(lambda p=process, h=health: p.poll() is not None or get(h) is not None, 900, log, every=1)
                assert process.poll() is None, log.read_text()[-4000:]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process, _, _ in self._started:
            left = set()
            with contextlib.suppress(psutil.Error):
                left = set().union(*(shared_memory(each.pid) for each in psutil.Process(process.pid).children(True)))
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            for path in left:
                path.unlink(missing_ok=True)


def get(port_and_path):
    """Returns the text of a page, or None."""
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port_and_path}", timeout=5) as answer:
        return answer.read().decode()


def complete(port, model, tokens, headers=None, **more):
    """Returns the number of cached tokens, and the generated text."""
    body = {"model": model, "prompt": tokens, "max_tokens": 8, "temperature": 0, "ignore_eos": True} | more
    headers = {"Content-Type": "application/json"} | (headers or {})
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v1/completions", json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, timeout=120) as answer:
        found = json.load(answer)
    return (found["usage"].get("prompt_tokens_details") or {}).get("cached_tokens", 0), found["choices"][0]["text"]
