"""The clients of a session. Each talks to one node through a proxy of its own."""

import array
import json
import signal
import subprocess
import sys
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path

import grpc
from stock.messages import Message, method
from testbed import ROOT, Kvkeepd, clean_environment, program
from testbed.waiting import FACTOR

from linearizability import transcripts
from linearizability.proxy import StepProxy
from linearizability.sdk_process import NAMESPACE

DEADLINE_SECONDS = 30 * FACTOR
CHANNEL_OPTIONS = {
    "grpc.enable_http_proxy": 0,
    "grpc.enable_retries": 0,
    "grpc.use_local_subchannel_pool": 1,
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.max_reconnect_backoff_ms": 200,
}


class Client:
    def __init__(self, node: Kvkeepd) -> None:
        self.node = node
        self.proxy = StepProxy(node.address)
        self.steps: dict[str, int] = {}
        """The requests and replies that each kind of call has last needed."""

    def run(self, how: str, subject: str, op: dict) -> dict:
        """Makes a call, and returns the fields that it adds to `op` in the history."""
        raise NotImplementedError

    def is_connected(self) -> bool:
        self.prepare()
        return self.run("get", "nothing", {})["outcome"] == "absent"

    def prepare(self) -> None:
        """Starts the client, unless it is running. It also makes a call, since the server closes a connection whose first one is late."""

    def kill(self) -> None:
        """Ends the client in the middle of its call."""

    def close(self) -> None:
        self.kill()
        self.proxy.close()


class SdkClient(Client):
    def __init__(self, node: Kvkeepd, package: Path | None = None) -> None:
        """`package` is the folder with another release of the package."""
        super().__init__(node)
        self._environment = clean_environment() | ({"PYTHONPATH": f"{package}:{ROOT}/tests"} if package else {})
        self._process: subprocess.Popen[str] | None = None

    def prepare(self) -> None:
        if self._process and self._process.poll() is None:
            return
        self.kill()
        command = [sys.executable, "-S", "-m", "linearizability.sdk_process", f"http://{self.proxy.address}"]
        self._process = subprocess.Popen(
            [*command, str(DEADLINE_SECONDS)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=self._environment,
        )
        self.run("get", "nothing", {})

    def run(self, how: str, subject: str, op: dict) -> dict:
        process = self._process
        with suppress(BrokenPipeError):
            print(json.dumps([how, subject, op]), file=process.stdin, flush=True)
        if reply := process.stdout.readline():
            return json.loads(reply)
        assert process.wait() == -signal.SIGKILL, "the client has crashed"
        return {"outcome": "unknown", "error": "the client was killed"}

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()


class StockClient(Client):
    """A channel of grpcio, which is killed by closing it. It does not retry, since each try is an operation of its own."""

    def __init__(self, node: Kvkeepd) -> None:
        super().__init__(node)
        self._channel: grpc.Channel | None = None
        self.prepare()
        listed = self._call("Admin.ListNamespaces").namespaces
        (own,) = (each for each in listed if each.name == NAMESPACE)
        self._handle = {"namespace_id": own.namespace_id, "weights_version": own.weights_version}

    def prepare(self) -> None:
        if not self._channel:
            self._channel = grpc.insecure_channel(self.proxy.address, list(CHANNEL_OPTIONS.items()))
            with suppress(grpc.RpcError):
                self._call("Admin.ListNamespaces")

    def _call(self, method_name: str, **fields: object) -> Message:
        called = method(method_name)
        stub = self._channel.unary_unary(called.path, called.encode, called.reply.FromString)
        return stub.future(fields, timeout=DEADLINE_SECONDS, wait_for_ready=True).result()

    def run(self, how: str, subject: str, op: dict) -> dict:
        try:
            return {"outcome": "done"} | getattr(self, how)({"handle": self._handle, "session_id": subject}, **op)
        except grpc.RpcError as error:
            is_block_missing = "index_in_append" in error.details()
            must_succeed = how == "save" and "if_revision" not in op
            refusals = {
                "NOT_FOUND": "absent",
                "ABORTED": "conflict",
                "INVALID_ARGUMENT": how == "truncate" and "too_short",
            }
            if (outcome := refusals.get(error.code().name)) and not is_block_missing and not must_succeed:
                return {"outcome": outcome}
            return {"outcome": "unknown", "error": f"{error.code().name}: {error.details()}"}

    def save(self, name, tokens, blocks, replace, **guard):
        conversation = {"token_ids": transcripts.token_ids(tokens), "keys": transcripts.keys(tokens, blocks)}
        options = guard or {"durability": "DURABILITY_DURABLE"}
        saved = self._call("Sessions.Save", name=name, replace=replace, **conversation, **options)
        return {"blocks": blocks - saved.missing_blocks, "missing_blocks": saved.missing_blocks} | _seen(saved.session)

    def append(self, name, from_token, from_block, turn, blocks, content, **guard):
        turns = [(0, from_token), turn]
        appended = self._call(
            "Sessions.Append",
            name=name,
            from_block=from_block,
            keys=transcripts.keys(turns, blocks, from_block),
            from_token=from_token,
            token_ids=transcripts.token_ids(turns, from_token),
            content=[{"first_token": at, "tokens": 1, "content_id": b"%d" % label} for label, at in content],
            is_large=True,
            **guard,
        )
        return {"seen": {"revision": appended.revision}}

    def truncate(self, name, **fields):
        self._call("Sessions.Truncate", name=name, **fields)
        return {}

    def delete(self, name, **guard):
        return {"outcome": "done" if self._call("Sessions.Delete", name=name, **guard).deleted else "absent"}

    def get(self, name):
        return _seen(self._call("Sessions.Get", name=name).session)

    def kill(self) -> None:
        if channel := self._channel:
            self._channel = None
            channel.close()


def _seen(info: Message) -> dict:
    return {"seen": {"length": info.tokens, "blocks": info.blocks, "uid": str(info.uid), "revision": info.revision}}


class CommandClient(Client):
    """Runs `session export` and `backup create`, and reads their files."""

    def is_connected(self) -> bool:
        """Each command connects anew."""
        return True

    def run(self, how: str, subject: str, op: dict) -> dict:
        with tempfile.TemporaryDirectory(prefix="kvk-") as folder:
            output = Path(folder, "output")
            words = ["session", "export", "-n", NAMESPACE, subject] if how == "export" else ["backup", "create"]
            connection = ["--endpoint", self.proxy.address, "--timeout-ms", str(int(1000 * DEADLINE_SECONDS))]
            command = [program("kvkeepctl"), *connection, "--json", *words, output]
            done = subprocess.run(command, capture_output=True, text=True, env=clean_environment(), check=False)
            if done.returncode == 0:
                seen = _session_file(output)[1] if how == "export" else _backup(output, subject)
                return {"outcome": "done", "seen": seen} if seen else {"outcome": "absent"}
        if how == "export" and "unknown_session" in done.stdout + done.stderr:
            return {"outcome": "absent"}
        return {"outcome": "unknown", "error": " ".join((done.stdout + done.stderr).split())}


def _session_file(path: Path) -> tuple[str, dict]:
    """Returns the session's id, and what the file says of it."""
    with tarfile.open(path) as archive:
        manifest = json.load(archive.extractfile("manifest.json"))
        ids = array.array("I", archive.extractfile("tokens.u32").read() if manifest["tokens"] else b"")

    def text(shown: str | None) -> bytes | None:
        return shown and shown.removeprefix("text:").encode()

    return manifest["session"]["id"], {
        "tokens": transcripts.turns_of(ids),
        "content": [(int(text(part["id"])), part["first_token"]) for part in manifest["content"]],
        "keys": transcripts.runs_of_keys(text(block["key"]) for block in manifest["blocks"]),
        "length": manifest["session"]["tokens"],
    }


def _backup(folder: Path, session: str) -> dict | None:
    files = dict(map(_session_file, folder.glob("sessions/*.tar")))
    branches = [seen["tokens"] for name, seen in files.items() if name.startswith(f"{session}~branch-")]
    return files[session] | {"branches": branches} if session in files else None
