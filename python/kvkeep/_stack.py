"""`kvkeep serve MODEL --conversations`: runs a KVKeep server, an engine, and the gateway in front of it."""

import argparse
import contextlib
import http.client
import importlib.util
import os
import secrets
import select
import shlex
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from . import _chat, _drain, _llama, _native, _programs, _running, _serve
from ._children import Children
from ._front import Command, Front
from ._serve import ServeError, say

_IDLE_SECONDS = 2
"""A private server ends this long after its last client. It gets no signal, since other engines may share it."""
_SERVER_STOP_SECONDS = 60
"""Only for a server that hangs, since it limits its own stop."""
_LOOPBACK = "127.0.0.1"


def add_flags(parser: argparse.ArgumentParser) -> None:
    about = """\
These flags then apply to the gateway:
  --host, --port             default: 127.0.0.1 and 8100; port 0 selects a free one
  --api-key, --api-key-file  keys for clients, one on each line of the file
                             (default: KVKEEP_API_KEY, VLLM_API_KEY or LLAMA_API_KEY)
  --tls-cert, --tls-key      or the engines' names for them
  --allow-origin             or --cors-origins, --allowed-origins
  --allow-host
  --shutdown-timeout         seconds that running requests get after a signal (default: 20)
It refuses --uds, --api-prefix, --grpc, --headless and the other --ssl-* flags.
Unless you set them, llama-server gets --parallel 1 and a --slot-save-path in /dev/shm."""
    group = parser.add_argument_group("conversations", about)
    group.add_argument("--conversations", action="store_true", help="put the gateway in front of the engine")
    group.add_argument(
        "--database",
        metavar="FILE|URL",
        help="SQLite or PostgreSQL (default: KVKEEP_DATABASE, else conversations.db in the data folder)",
    )
    group.add_argument(
        "--gateway",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="a flag of `kvkeep gateway`, such as cache-ttl=7d. Can be repeated",
    )


def is_wanted(flags: argparse.Namespace, for_engine: Sequence[str]) -> bool:
    """vLLM also reads GGUF, so a command that works with it keeps its engine."""
    if flags.conversations or (_llama.arguments_for(for_engine) and not importlib.util.find_spec("vllm")):
        return True
    if flags.database is not None or flags.gateway:
        raise ServeError("--database and --gateway need --conversations")
    return False


def server_process(folder: Path) -> int:
    """Returns the id of a private server's process while it accepts connections, or 0."""
    with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(OSError):
        connection.settimeout(1)
        connection.connect(str(folder / "kvkeepd.sock"))
        return int(struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0])
    return 0


class _Server:
    """Stays a client of the server, which keeps a private one running."""

    def __init__(self, flags: argparse.Namespace) -> None:
        self.endpoint = _serve.endpoint_of(flags)
        self._is_private = self.endpoint.startswith("local:")
        named, _, parameters = self.endpoint.removeprefix("local:").partition("?")
        if self._is_private and "idle" not in parameters.lower():
            self.endpoint = f"local:{named}?{parameters}{'&' * bool(parameters)}idle={_IDLE_SECONDS}"
        try:
            self._client = _native.Client(self.endpoint, name="kvkeep serve")
            sizes = _serve.start_server(self._client, flags)
        except _native.Error as e:
            raise ServeError(str(e)) from None
        self.lines = {"server": self._client.public_endpoint, "cache": sizes}
        self.folder = _serve.server_folder(Path(named) if self._is_private else _serve.default_folder())
        self._asked = time.monotonic()

    def tend(self) -> None:
        """A call keeps a private server from ending, and starts it again if it has died."""
        if self._is_private and time.monotonic() - self._asked > _IDLE_SECONDS / 4:
            with contextlib.suppress(_native.Error):
                self._client.namespaces(timeout=1)
            self._asked = time.monotonic()

    def leave(self, children: Children) -> None:
        del self._client
        if not (process := self._is_private and server_process(self.folder)):
            return

        def has_ended() -> bool:
            # A zombie has no program either.
            return not os.path.exists(f"/proc/{process}/exe")

        children.wait_for_end(has_ended, 3 * _IDLE_SECONDS)
        if server_process(self.folder):
            say("server", "runs until its last client has left")
        else:
            children.wait_for_end(has_ended, _SERVER_STOP_SECONDS)


class _Engine:
    """Listens on loopback, with a key that only the gateway knows."""

    def __init__(
        self, flags: argparse.Namespace, given: Command, is_llama: bool, timeout: int, cleanup: contextlib.ExitStack
    ) -> None:
        # vLLM and llama-server can bind this port, whereas the kernel gives it to nobody else meanwhile.
        reserved = cleanup.enter_context(socket.socket())
        for option in (socket.SO_REUSEADDR, socket.SO_REUSEPORT):
            reserved.setsockopt(socket.SOL_SOCKET, option, 1)
        reserved.bind((_LOOPBACK, 0))
        self._port = reserved.getsockname()[1]
        self.key = secrets.token_hex(16)
        self.gateway_flags = [f"--engine=http://{_LOOPBACK}:{self._port}", f"{_drain.FLAG}={timeout}"]
        kind = [f"--{flags.sessions}"] if flags.sessions else []
        if is_llama:
            slots = (given.take("--slot-save-path") or [cleanup.enter_context(_llama.slot_folder())])[-1]
            self.name = "llama-server"
            self.command = [*_llama.command(given), "--slot-save-path", slots]
            self.gateway_flags += [f"--slot-dir={slots}", *kind]
        else:
            _serve.check_vllm(flags, given.arguments)
            if _serve.names_kvkeep(given.arguments):
                raise ServeError("with --conversations, configure KVKeep by --endpoint and --option instead of JSON")
            own = [*kind, *(f"--option={option}" for option in flags.option)]
            own += [_drain.FLAG, str(max(timeout, _drain.LAST_SAVES))]
            self.name = "vLLM"
            self.command = [sys.executable, "-P", "-m", "kvkeep", "serve", *given.arguments, *own]
        self.command += ["--host", _LOOPBACK, "--port", str(self._port)]
        self.variables = {"LLAMA_API_KEY" if is_llama else "VLLM_API_KEY": self.key}

    def is_ready(self) -> bool:
        try:
            with contextlib.closing(http.client.HTTPConnection(_LOOPBACK, self._port, timeout=1)) as connection:
                connection.request("GET", "/v1/models", headers={"Authorization": f"Bearer {self.key}"})
                status = connection.getresponse().status
        except (OSError, http.client.HTTPException):
            return False
        if status == http.HTTPStatus.UNAUTHORIZED:
            raise ServeError(f"{self.name} has a key of its own, perhaps from --config. Pass it as --api-key instead")
        return status == http.HTTPStatus.OK


def _start_gateway(children: Children, flags: Sequence[str], environment: dict[str, str]) -> str:
    """Returns its address."""
    name = "kvkeep-gateway"
    # An orphan must free the port at once, and has stored every turn that it has acknowledged.
    output = children.start(
        name, [_programs.find(name) or name, *flags], environment, signal.SIGKILL, subprocess.PIPE
    ).stdout
    assert output
    children.run_until(lambda: select.select([output], [], [], 0)[0])
    if not (url := output.readline().decode().partition(" is ready at ")[2].strip()):
        children.run_until()
    return url


def _place_of_messages(database: str, flags: Sequence[str]) -> str:
    """Once the gateway runs, its SQLite file exists. Anything else is an address, which can contain a password."""
    value = next((flag.partition("=")[2] for flag in flags if flag.startswith("--database=")), database).strip()
    return value if os.path.isfile(value) else "in PostgreSQL"


def serve(flags: argparse.Namespace, for_engine: Sequence[str]) -> None:
    """Returns after a signal. Raises ServeError."""
    for_llama = _llama.arguments_for(for_engine)
    given = Command(for_llama or list(for_engine), dict(os.environ))
    # For llama-server, the gateway is also the connector.
    front = Front.take_from(given, flags.gateway + (flags.option if for_llama else []))
    children = Children(front.shutdown_timeout + _drain.AFTERWARDS)
    database = "".join(given.take("KVKEEP_DATABASE"))
    with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as cleanup:
        engine = _Engine(flags, given, bool(for_llama), front.shutdown_timeout, cleanup)
        server = _Server(flags)
        cleanup.callback(server.leave, children)
        cleanup.enter_context(children)
        children.meanwhile = server.tend
        database = os.path.expanduser(flags.database or database or server.folder / "conversations.db")
        common = given.environment | {"KVKEEP_ENDPOINT": server.endpoint}
        private = {"KVKEEP_DATABASE": database, "KVKEEP_ENGINE_KEY": engine.key}
        private |= {"KVKEEP_API_KEY": ",".join(front.keys)} if front.keys else {}
        # A taken port or a wrong flag thus shows before the model loads, and the last saves still find their engine.
        url = _start_gateway(children, [*front.flags, *engine.gateway_flags], common | private)
        if for_llama:
            for name, what in (server.lines | {"engine": shlex.join(_serve.masked(engine.command))}).items():
                say(name, what)
        children.start(engine.name, engine.command, common | engine.variables, signal.SIGTERM)
        children.wait_for_start(engine.name, engine.is_ready)
        _running.announce("gateway", url)
        say("messages", _place_of_messages(database, front.flags))
        needs_key = bool(front.keys) or _serve.has_flag(front.flags, "--tokens-file")
        chat = "KVKEEP_TOKEN=KEY " * needs_key + "kvkeep chat" + f" --url {url}" * (url != _chat.DEFAULT_URL)
        say("gateway", f"ready at {url} (try: {chat})")
        stopping = f"running requests get {front.shutdown_timeout} s ({_drain.FLAG}), unless you press Ctrl-C again"
        cleanup.callback(say, "stopping", stopping)
        children.run_until()
