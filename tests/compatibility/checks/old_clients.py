"""Clients of a release against today's server, without compiling the release.

gRPC: the release's own example client runs with stubs of the release's messages. The block protocol: the frames that
the release's SDK has sent are sent again, with the same shared memory, and must get the same replies.
tests/compatibility/old-package runs the release's whole Python package.
"""

import base64
import fcntl
import json
import os
import shutil
import socket
import struct
import sys
import tempfile
import threading
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import grpc
from build import TIMEOUT_SECONDS, TOOLS, Build, read_baseline, run, write_baseline
from google.protobuf import descriptor_pb2, json_format, message_factory
from servers import Host

ADVICE = "The server must keep answering the requests of older clients as their release did."
ABOUT = (
    "The frames between the SDK and the server during the job `transfers` of engine.py, and the SDK's shared memory."
)
EXAMPLE = ("tests/python/client.py", "tests/python/kvkeep_stubs.py")
# The examples up to 0.4 end by provoking an error with a call that lacks a hello. That call must succeed.
PROVOKED = "a call without hello did not fail"
HEAD = struct.Struct("<II")
# Values that the server chooses, and that later requests repeat.
IDS = {"leaseId", "leaseIds", "reservationId", "regionId"}
# Values that depend on the machine, the moment or the server's version.
VARYING = {"padding", "server", "serverEpoch", "minor", "limits", "features", "blockPort", "unixSocket", "estimate"}
VARYING |= {"version", "ttlMs", "reservationMs", "handle", "message", "end"}
LAYOUT = {"model": "m", "dtype": "bf16", "memoryLayout": "l", "hashAlgorithm": "h", "tokensPerBlock": 16}
LAYOUT |= {"topology": {"canonical": True, "tp": 1, "pp": 1, "cp": 1}}
LAYOUT |= {"groups": [{"all": {}, "tokensPerPart": 16, "ranks": 1, "size": {"exact": 4096}}]}


def messages(release: Path) -> dict[str, type]:
    """Returns the classes of the release's messages by name."""
    with tempfile.NamedTemporaryFile(suffix=".binpb") as file:
        run(TOOLS / "buf", "build", release / "proto", "--as-file-descriptor-set", "--output", file.name)
        files = descriptor_pb2.FileDescriptorSet.FromString(Path(file.name).read_bytes()).file
    return {name.removeprefix("kvkeep.v1."): class_ for name, class_ in message_factory.GetMessages(files).items()}


def packed(data: bytes) -> str:
    return base64.b64encode(zlib.compress(data)).decode()


def unpacked(text: str) -> bytes:
    return zlib.decompress(base64.b64decode(text))


def content(file: int) -> bytes:
    return os.pread(file, os.fstat(file).st_size, 0)


def receive(stream: socket.socket) -> tuple[bytes, bytes, list[int]]:
    """Returns the envelope, the payload and the file descriptors of the next frame."""
    head, files, _, _ = socket.recv_fds(stream, HEAD.size, 1)
    envelope, payload = (exactly(stream, size) for size in HEAD.unpack(head + exactly(stream, HEAD.size - len(head))))
    return envelope, payload, files


def exactly(stream: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (more := stream.recv(size - len(data))):
            raise ConnectionError("the connection is closed")
        data += more
    return data


def send(stream: socket.socket, envelope: bytes, payload: bytes, files: list[int]) -> None:
    socket.send_fds(stream, [HEAD.pack(len(envelope), len(payload)) + envelope], files)
    stream.sendall(payload)


def connect(path: Path) -> socket.socket:
    stream = socket.socket(socket.AF_UNIX)
    stream.settimeout(TIMEOUT_SECONDS)
    stream.connect(str(path))
    return stream


class Recorder:
    """Takes the place of a server's Unix socket, and notes the frames that it passes on."""

    def __init__(self, path: Path, envelope: type):
        self.server = path.rename(path.with_name("real.sock"))
        self.envelope = envelope
        self.frames: list[dict] = []
        self.regions: list[int] = []
        self.listener = socket.create_server(str(path), family=socket.AF_UNIX)
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        for connection in range(sys.maxsize):
            client = self.listener.accept()[0]
            server = connect(self.server)
            is_grpc = client.recv(4, socket.MSG_PEEK) == b"PRI "
            for ends in ((client, server, "request"), (server, client, "reply")):
                threading.Thread(target=self.pass_on, args=(*ends, connection, is_grpc), daemon=True).start()

    def pass_on(self, source: socket.socket, target: socket.socket, side: str, connection: int, is_grpc: bool) -> None:
        with suppress(OSError):
            while is_grpc and (data := source.recv(1 << 16)):
                target.sendall(data)
            while not is_grpc:
                envelope, payload, files = receive(source)
                message = json_format.MessageToDict(self.envelope.FromString(envelope))
                frame = {"connection": connection, side: message, "payload": packed(payload)}
                self.regions += files
                if files or message.keys() & {"putFrom", "getInto", "getIntoReply"}:
                    frame["regions"] = [packed(content(file)) for file in self.regions]
                if "heartbeat" not in message:
                    self.frames.append(frame)
                send(target, envelope, payload, files)


class Replay:
    """Plays the part of the recorded client."""

    def __init__(self, handle: dict):
        self.handle = handle
        self.ids: dict[tuple[str, object], object] = {}

    def request(self, value: object, name: str = "") -> object:
        """Returns a recorded request with the ids that today's server has chosen."""
        if name == "handle":
            return self.handle
        if isinstance(value, dict):
            return {field: self.request(inner, field) for field, inner in value.items()}
        if isinstance(value, list):
            return [self.request(inner, name) for inner in value]
        return self.ids.get((name.removesuffix("s"), value), value)

    def differences(self, old: object, new: object, path: str) -> Iterator[str]:
        """Compares two replies, and learns the ids in them."""
        name = path.rpartition(".")[2]
        if isinstance(old, dict) and isinstance(new, dict):
            for field in sorted((old.keys() | new.keys()) - VARYING):
                yield from self.differences(old.get(field), new.get(field), f"{path}.{field}")
        elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
            for pair in zip(old, new, strict=True):
                yield from self.differences(*pair, path)
        elif name in IDS and old and new:
            self.ids[name, old] = new
        elif old != new:
            yield f"{path} was {old}, and is {new}"


def register(address: str, classes: dict[str, type], hello: dict) -> dict:
    """Opens the namespace of engine.py over gRPC, as the SDK does. Returns its handle."""
    requests = {"Hello": hello, "RegisterNamespace": {"name": "model", "layout": LAYOUT, "weightsId": "weights"}}
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        for method, fields in requests.items():
            request = json_format.ParseDict(fields, classes[f"{method}Request"]()).SerializeToString()
            reply = channel.unary_unary(f"/kvkeep.v1.Blocks/{method}")(request, timeout=TIMEOUT_SECONDS)
    return json_format.MessageToDict(classes["RegisterNamespaceReply"].FromString(reply).handle)


def shared_memory(host: Host, size: int) -> int:
    file = os.memfd_create("region", os.MFD_ALLOW_SEALING)
    host.callback(os.close, file)
    os.ftruncate(file, size)
    fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK)
    return file


def answers(reply: dict) -> tuple[object, object]:
    """Returns the call and the item that a reply answers. Replies to different ones arrive in any order."""
    return reply.get("call"), reply.get("getReply", {}).get("item")


def replayed(host: Host, address: str, release: Path) -> list[str]:
    frames = [json.loads(line) for line in read_baseline(release / "frames.txt")]
    classes = messages(release)
    replay = Replay(register(address, classes, frames[0]["request"]["hello"]))
    streams = {number: host.enter_context(connect(host.socket("a"))) for number in {f["connection"] for f in frames}}
    regions: list[int] = []
    early: dict[tuple[object, object], tuple[dict, bytes]] = {}
    for frame in frames:
        stream = streams[frame["connection"]]
        payload = unpacked(frame["payload"])
        memory = [unpacked(text) for text in frame.get("regions", [])]
        if "request" in frame:
            files = [shared_memory(host, len(data)) for data in memory[len(regions) :]]
            regions += files
            for file, data in zip(regions, memory, strict=False):
                os.pwrite(file, data, 0)
            envelope = json_format.ParseDict(replay.request(frame["request"]), classes["Envelope"]())
            send(stream, envelope.SerializeToString(), payload, files)
            continue
        while answers(frame["reply"]) not in early:
            envelope, got, _ = receive(stream)
            reply = json_format.MessageToDict(classes["Envelope"].FromString(envelope))
            if "error" in reply:
                return [f"block protocol: {frame['reply']} has become {reply}"]
            if "heartbeat" not in reply:
                early[answers(reply)] = reply, got
        reply, got = early.pop(answers(frame["reply"]))
        found = list(replay.differences(frame["reply"], reply, "reply"))
        if got != payload or any(content(file) != data for file, data in zip(regions, memory, strict=False)):
            found.append(f"the server has sent other bytes with {reply}")
        if found:
            return [f"block protocol: {text}" for text in found]
    return []


def record(build: Build, release: Path) -> None:
    for name in EXAMPLE:
        shutil.copy(build.source / name, release / f"grpc-{Path(name).stem}.txt")
    with Host(build) as host:
        host.node("a")
        recorder = Recorder(host.socket("a"), messages(release)["Envelope"])
        host.engine("transfers", "a")
        write_baseline(release / "frames.txt", ABOUT, [json.dumps(frame) for frame in recorder.frames])


def breaks(build: Build, release: Path) -> list[str]:
    with Host(build) as host:
        address = host.node("a")
        shutil.copytree(release / "proto", host.folder / "proto")
        for name in EXAMPLE:
            (host.folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(release / f"grpc-{Path(name).stem}.txt", host.folder / name)
        done = run(sys.executable, host.folder / EXAMPLE[0], address, codes=(0, 1))
        if PROVOKED in (host.folder / EXAMPLE[0]).read_text():
            has_worked = f"AssertionError: {PROVOKED}" in done.stderr
        else:
            has_worked = "found and read again" in done.stdout
        found = [] if has_worked else [f"the gRPC client has failed: {done.stderr}"]
        return found + replayed(host, address, release)
