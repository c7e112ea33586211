"""The real programs as processes that a test can kill and start again at the same address."""

import functools
import json
import os
import shutil
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

import openai
import pytest
from testbed import Kvkeepd, Process, own_host, program, sizes
from testbed import eventually as eventually  # noqa: PLC0414 - the tests import it from here

REPOSITORY = Path(__file__).parents[2]
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


LLAMA_BUILD = os.environ.get("KVKEEP_TEST_LLAMA") or "oldest"
# The number of each build, and what its package reports instead, because it was compiled without llama.cpp's git history.
LLAMA_BUILDS = {"oldest": (9222, "b1-3c585b3"), "newest": (11549, "b0-unknown")}


@functools.cache
def llama(what, build=LLAMA_BUILD):
    """Returns the path of llama.cpp's `server`, or of a small real `model`."""
    if build == "oldest" and not (shutil.which("micromamba") or shutil.which("llama-server")):
        pytest.skip("needs llama-server, or micromamba to install it")
    return subprocess.run(
        [REPOSITORY / "ops/deps/llama", what],
        env=os.environ | {"KVKEEP_TEST_LLAMA": build},
        check=True,
        stdout=subprocess.PIPE,
        text=True,
    ).stdout.strip()


def http(url, body=None, headers=(), method=None):
    """Returns the status and the JSON of the reply. For requests that the official client would not send."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json", **dict(headers)}, method=method)
    try:
        with DIRECT.open(request, timeout=600) as reply:
            return reply.status, json.load(reply)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


class Program(Process):
    """Starts at once, on an address of its own."""

    def __init__(self, flags=(), environment=()):
        super().__init__(*flags, environment=environment)
        self.host = own_host()
        self.folder = self.log_file.parent
        self.memory = self.temporary_folder(in_memory=True)
        self.start_or_close()


class Server(Kvkeepd):
    """Starts at once. `{host}` in a flag stands for its address."""

    def __init__(self, *flags, dram="256MiB", nvme="512MiB", environment=()):
        self.host = own_host()
        self.tcp = f"{self.host}:7070"
        flags = [str(flag).replace("{host}", self.host) for flag in flags]
        super().__init__("--listen", self.tcp, *sizes(dram, nvme), *flags, environment=environment)
        # Tests copy and replace the data folder, so the socket is outside of it.
        self.flags += ["--unix-socket", self.folder / "socket"]
        self.endpoint = f"unix:{self.folder}/socket"
        self.start_or_close()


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

    economy = ()

    def __init__(self, *flags, model=None, threads=1, build=LLAMA_BUILD):
        self.model = model or llama("model")
        self.threads = threads
        self.build = build
        super().__init__(flags, self.economy)

    @property
    def url(self):
        return f"http://{self.host}:8000"

    @property
    def slot_dir(self):
        return self.memory

    def command(self):
        address = ["--host", self.host, "--port", "8000", "--offline"]
        return [
            llama("server", self.build),
            "-m",
            self.model,
            *address,
            "-t",
            self.threads,
            "--slot-save-path",
            self.slot_dir,
        ]

    def is_ready(self):
        try:
            status, props = http(f"{self.url}/props")
        except OSError:
            return False
        if status == 200:
            self.check_build(props["build_info"])
        return status == 200

    def check_build(self, reported):
        """Fails unless this is the selected build. If the server does not know its number, that of its package counts."""
        number, unnumbered = LLAMA_BUILDS[self.build]
        prefix = Path(llama("server", self.build)).parents[1]
        records = (f"conda-meta/llama.cpp-{number}-*.json", f"lib/*/site-packages/xllamacpp-*.{number}.dist-info")
        is_packaged = reported == unnumbered and any(any(prefix.glob(record)) for record in records)
        assert is_packaged or reported.startswith(f"b{number}-"), (
            f"the tests need llama.cpp {number}, but the server in {prefix} reports {reported}: see ops/deps/llama"
        )
