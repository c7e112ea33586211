"""The real programs as processes that a test can kill and start again at the same address."""

import functools
import json
import os
import random
import shutil
import signal
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

import openai
import pytest

REPOSITORY = Path(__file__).parents[2]
START_SECONDS = 120
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def program(name):
    found = shutil.which(name, path=os.environ["KVKEEP_PROGRAMS"])
    assert found, f"{os.environ['KVKEEP_PROGRAMS']} has no {name}: build it"
    return found


@functools.cache
def llama(what):
    """Returns the path of llama.cpp's `server`, or of a small real `model`."""
    if not (shutil.which("micromamba") or shutil.which("llama-server")):
        pytest.skip("needs llama-server, or micromamba to install it")
    return subprocess.run(
        [REPOSITORY / "ops/deps/llama", what], check=True, stdout=subprocess.PIPE, text=True
    ).stdout.strip()


def own_host():
    """Returns a loopback address that nothing else uses, so that its ports stay free while a program is down."""
    return ".".join(["127", *(str(random.SystemRandom().randint(2, 254)) for _ in range(3))])


def eventually(what, within=30):
    until = time.monotonic() + within
    while not (answer := what()):
        assert time.monotonic() < until, f"it did not become so within {within} s"
        time.sleep(0.02)
    return answer


def http(url, body=None, headers=(), method=None):
    """Returns the status and the JSON of the reply. For requests that the official client would not send."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json", **dict(headers)}, method=method)
    try:
        with DIRECT.open(request, timeout=600) as reply:
            return reply.status, json.load(reply)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


class Program:
    """Starts at once. As a context manager, it ends with its files."""

    def __init__(self, flags=(), environment=()):
        self.flags, self.environment, self.host = list(flags), dict(environment), own_host()
        self.folder = Path(tempfile.mkdtemp(prefix="kvk-"))
        self.memory = Path(tempfile.mkdtemp(prefix="kvk-", dir="/dev/shm"))
        self.process = None
        try:
            self.start()
        except BaseException:
            self.close()
            raise

    def start(self, wait=True):
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("KVKEEP_", "AWS_"))}
        with open(self.folder / "log", "ab") as log:
            self._log_start = log.tell()
            command = [str(word) for word in self.command() + self.flags]
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=inherited | self.environment)
        if wait:
            self.wait()

    def wait(self):
        def has_started():
            assert self.process.poll() is None, f"{self.process.args[0]} has ended:\n{self.log()[-4000:]}"
            return self.is_ready()

        eventually(has_started, START_SECONDS)

    def log(self):
        """Returns the output since the last start."""
        return (self.folder / "log").read_bytes()[self._log_start :].decode(errors="replace")

    def kill(self):
        self.process.kill()
        self.process.wait()

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(60)

    def restart(self):
        self.kill()
        self.start()

    def close(self):
        if self.process:
            self.kill()
        shutil.rmtree(self.folder)
        shutil.rmtree(self.memory, ignore_errors=True)

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        if failure:
            print(self.log()[-4000:])
        self.close()


class Server(Program):
    """A kvkeepd. `{host}` in a flag stands for its address."""

    def __init__(self, *flags, dram="256MiB", nvme="512MiB", environment=()):
        self.sizes = ["--dram-bytes", dram, *(["--nvme-bytes", nvme] if nvme else ["--no-nvme"])]
        super().__init__(flags, environment)

    @property
    def endpoint(self):
        return f"unix:{self.folder}/socket"

    @property
    def tcp(self):
        return f"{self.host}:7070"

    def command(self):
        self.flags = [str(flag).replace("{host}", self.host) for flag in self.flags]
        folders = ["--data-dir", self.folder / "data", "--dram-dir", self.memory, "--keep-free-bytes", "0"]
        return [
            program("kvkeepd"),
            *folders,
            *self.sizes,
            "--unix-socket",
            self.folder / "socket",
            "--listen",
            self.tcp,
        ]

    def is_ready(self):
        return " ready listen=" in self.log()

    def lose_memory(self):
        """Kills the server and deletes its DRAM tier, as a restart of its host does."""
        self.kill()
        shutil.rmtree(self.memory)
        self.memory.mkdir(mode=0o700)

    def ctl(self, *words, check=True):
        """Returns the JSON that kvkeepctl prints."""
        command = [program("kvkeepctl"), "--json", "--endpoint", self.endpoint, *map(str, words)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert not check or done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout or "null")


class Gateway(Program):
    def __init__(self, engine, endpoint, *flags, environment=()):
        """`engine` and `endpoint` are addresses."""
        super().__init__(["--engine", engine, "--endpoint", endpoint, *flags], environment)

    @property
    def url(self):
        return f"http://{self.host}:8100/v1"

    def command(self):
        return [program("kvkeep-gateway"), "--listen", f"{self.host}:8100"]

    def is_ready(self):
        return "kvkeep-gateway is ready" in self.log()

    def client(self, key="none", **options):
        """The official client. It checks every reply against its types."""
        options = {"max_retries": 0, "_strict_response_validation": True} | options
        return openai.OpenAI(
            base_url=self.url, api_key=key, http_client=openai.DefaultHttpxClient(trust_env=False), **options
        )


class LlamaServer(Program):
    """llama.cpp's server, with its slot files in `slot_dir`."""

    def __init__(self, *flags, model=None, threads=1):
        self.model, self.threads = model or llama("model"), threads
        super().__init__(flags)

    @property
    def url(self):
        return f"http://{self.host}:8000"

    @property
    def slot_dir(self):
        return self.memory

    def command(self):
        address = ["--host", self.host, "--port", "8000", "--offline"]
        return [llama("server"), "-m", self.model, *address, "-t", self.threads, "--slot-save-path", self.slot_dir]

    def is_ready(self):
        try:
            return http(f"{self.url}/health")[0] == 200
        except OSError:
            return False
