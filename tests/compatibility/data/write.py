"""Writes the stored data of a release with its own programs, for tests/server/tests/node/released_data.rs.

../record-release runs it as

    PYTHONPATH=PACKAGE python3 tests/compatibility/data/write.py PROGRAMS FOLDER/VERSION [STUBS]

PACKAGE has the release's Python package, and PROGRAMS its kvkeepd and kvkeepctl. Each case becomes a tar file with what the
release has stored (`data`, `dram`, `session`, `archive`, `backup`, `drives`) and with `expected.json`, which describes it in the current
words. Release 0.1.0 also needs grpcio-tools, and its folder tests/python as STUBS.
"""

import atexit
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable
from pathlib import Path

import kvkeep
from packing import pack

PROGRAMS, OUTPUT, *STUBS = (Path(argument).resolve() for argument in sys.argv[1:])
FIRST = OUTPUT.name == "0.1.0"
# The names that release 0.1.0 has for keywords, methods, values and flags.
FIRST_NAMES = {
    "KvLayout": "Format",
    "memory_layout": "layout",
    "tokens_per_block": "tokens_per_key",
    "ranks": "shards",
    "liveness_timeout": "patience",
    "durability": "cls",
    "cached": "cache",
    "from_block": "from_position",
    "update_weights": "advance_revision",
    "--dram-bytes": "--arena-bytes",
    "--dram-dir": "--arena-dir",
}
TOKENS = {"default": "token-of-the-default-tenant", "acme": "token-of-the-tenant-acme"}
# A second group has a part at every second block.
GROUPS = [
    {"rule": "all", "tokens_per_part": 4, "ranks": 2, "replicated": False, "size": {"up_to": 1 << 20}},
    {"rule": {"window": {"tokens": 8}}, "tokens_per_part": 8, "ranks": 1, "replicated": True, "size": {"exact": 1024}},
]
TEXTS = {
    "dtype": "bf16",
    "memory_layout": "generated",
    "hash_algorithm": "text",
    "hash_seed": "7",
    "tokens_per_block": 4,
}


def own(name):
    return FIRST_NAMES.get(name, name) if FIRST else name


def keywords(**values):
    return {own(name): value for name, value in values.items()}


def payload(key, group, rank, size):
    pattern = f"{key}/{group}.{rank};".encode()
    return bytearray((pattern * (size // len(pattern) + 1))[:size])


class Namespace:
    """A namespace of the server, and the description of what it has stored."""

    def __init__(self, server, tenant, name, weights_id="weights-1"):
        groups = [
            kvkeep.Group(4, ("up_to", 1 << 20), **keywords(ranks=2)),
            kvkeep.Group(8, 1024, rule=("window", 8), replicated=True),
        ]
        layout = getattr(kvkeep, own("KvLayout"))("model", groups, tp=2, prefill_us_per_token=9, **keywords(**TEXTS))
        client = kvkeep.Client(server.endpoint, token=TOKENS[tenant], **keywords(liveness_timeout=10))
        self.handle = client.namespace(name, layout, weights_id)
        assert self.handle.ready()
        topology = {"canonical": False, "tp": 2, "pp": 1, "cp": 1}
        self.expected = {
            "token": TOKENS[tenant],
            "name": name,
            "layout": {"model": "model", "groups": GROUPS, "topology": topology, "prefill_us_per_token": 9, **TEXTS},
            "weights_id": weights_id,
            "blocks": {},
            "gone": [],
            "sessions": {},
        }
        server.namespaces.append(self)

    def put(self, prefix, sizes, durability):
        keys = [f"{prefix}-{index}" for index in range(len(sizes))]
        parts = [[(0, 0, size), (0, 1, 100)] + [(1, 0, 1024)] * (index % 2) for index, size in enumerate(sizes)]
        stored = self.handle.put_from(
            [key.encode() for key in keys],
            [payload(key, *part) for key, block in zip(keys, parts, strict=True) for part in block],
            parts=[[part[:2] for part in block] for block in parts],
            keep=True,
            **keywords(durability=own(durability)),
        )
        assert stored.all_kept, stored.error
        for key, block in zip(keys, parts, strict=True):
            self.expected["blocks"][key] = {"durable": durability == "durable", "parts": block}
        return keys

    def forget(self, keys):
        self.expected["gone"] += keys
        for key in keys:
            del self.expected["blocks"][key]

    def open(self, name, durability, **properties):
        self.handle.sessions.open(name, **keywords(durability=own(durability)), **properties)
        self.expected["sessions"][name] = {
            "durable": durability == "durable",
            "keys": [],
            "token_ids": [],
            "content": [],
        }

    def append(self, name, keys, content=()):
        session = self.expected["sessions"][name]
        first = len(session["token_ids"])
        token_ids = [(index * 2654435761 + len(name)) % 2**32 for index in range(first, first + 4 * len(keys))]
        self.handle.sessions.append(
            name,
            [key.encode() for key in keys],
            token_ids=token_ids,
            from_token=first,
            content=[(start, tokens, text.encode()) for start, tokens, text in content],
            **keywords(from_block=len(session["keys"])),
        )
        session["keys"] += keys
        session["token_ids"] += token_ids
        session["content"] += content
        for key in keys:
            self.expected["blocks"][key]["durable"] |= session["durable"]

    def cut(self, name, source, blocks):
        session = self.expected["sessions"][source]
        shorter = {"keys": session["keys"][:blocks], "token_ids": session["token_ids"][: 4 * blocks]}
        self.expected["sessions"][name] = session | shorter

    def save(self, name: str, keys: list[str], durability: str | None = None, *, implicit: bool = False) -> None:
        """Stores a whole conversation, whose token ids follow from its keys."""
        token_ids = [zlib.crc32(f"{key}/{index}".encode()) for key in keys for index in range(4)]
        encoded = [key.encode() for key in keys]
        saved = self.handle.sessions.save(name, token_ids, encoded, durability=durability, implicit=implicit)
        sessions = self.expected["sessions"]
        if saved.branch:
            sessions[saved.branch] = sessions[name]
        sessions[name] = {"durable": durability == "durable", "keys": keys, "token_ids": token_ids, "content": []}
        for key in keys:
            self.expected["blocks"][key]["durable"] |= durability == "durable"
        assert ("kvkeep.implicit" in saved.session.attributes) == implicit

    def describe(self):
        for name, session in self.expected["sessions"].items():
            info = self.handle.sessions.get(name)
            fields = ["state", "ttl", "priority", "attributes", "parent", "pinned", "finished"]
            session["properties"] = {field: getattr(info, field) for field in fields}
            session["history"] = {f: getattr(info, f) for f in ["uid", "created_unix_ms", "changed_unix_ms", "appends"]}
        self.handle.close()
        return self.expected


class Server:
    def __init__(self, folder, flags, config=""):
        self.folder, self.namespaces = folder, []
        (folder / "shm").mkdir()
        (folder / "tokens").write_text("".join(f"{tenant} {token} admin\n" for tenant, token in TOKENS.items()))
        (folder / "config").write_text("[nvme]\n" + config)
        flags = [
            *flags,
            "--config",
            "config",
            "--data-dir",
            "data",
            "--tokens-file",
            "tokens",
            "--keep-free-bytes",
            "0",
        ]
        flags += [
            "--listen",
            "127.0.0.1:0",
            "--unix-socket",
            "off",
            own("--dram-dir"),
            "shm",
            own("--dram-bytes"),
            "64MiB",
        ]
        self.process = subprocess.Popen([PROGRAMS / "kvkeepd", *flags], cwd=folder, stdout=subprocess.PIPE, text=True)
        atexit.register(self.process.kill)
        ready = next(line for line in self.process.stdout if line.startswith("kvkeepd ready listen="))
        self.endpoint = "http://" + ready.split("=")[1].split()[0]

    def ctl(self, *arguments):
        command = [PROGRAMS / "kvkeepctl", "--endpoint", self.endpoint, "--token", TOKENS["default"], *arguments]
        return subprocess.run(command, cwd=self.folder, check=True, stdout=subprocess.PIPE, text=True).stdout


def fill(server, *, nvme=True, before_deletion=lambda: None):
    """Stores blocks and sessions of every kind. The last change is an append."""
    chat, other = Namespace(server, "default", "chat"), Namespace(server, "acme", "chat")
    other.forget(other.put("old-weights", [50], "cached"))
    assert getattr(other.handle, own("update_weights"))("weights-2")
    other.expected["weights_id"] = "weights-2"
    other.put("cached", [700, 5000], "cached")
    # The arena entries of the largest parts have another size in release 0.1.0.
    chat.put("cached", [1, 3776, 3777, 70_000, 420_000, 420_000], "cached")
    removed = chat.put("removed", [300], "cached")
    chat.handle.remove([key.encode() for key in removed])
    chat.forget(removed)
    if FIRST:
        chat.put("replicated", [2000], "replicated")
    if not nvme:
        return
    chat.put("durable", [64, 9000, 140_000], "durable")
    other.open("talk", "durable")
    other.append("talk", other.put("talk", [200, 200], "cached"))
    chat.open("draft", "replicated" if FIRST else "cached", priority=-1)
    chat.append("draft", chat.put("draft", [400] * 4, "cached"))
    chat.handle.sessions.truncate("draft", 2)
    chat.cut("draft", "draft", 2)
    chat.handle.sessions.hint("draft", finished=True)
    chat.handle.sessions.close("draft")
    chat.open("deleted", "cached")
    before_deletion()
    chat.handle.sessions.delete("deleted")
    del chat.expected["sessions"]["deleted"]
    # It has more blocks than one run of a manifest, and a time to live of 100 years.
    chat.open("talk", "durable", ttl=100 * 365 * 86400, priority=3, attributes={"user": "Zoë", "topic": "a=b, 日本"})
    keys = chat.put("talk", [5000] + [40] * 33, "cached")
    chat.append("talk", keys[:30], content=[(2, 5, "image-1")])
    chat.handle.sessions.fork("talk", "fork", 4)
    chat.cut("fork", "talk", 4)
    chat.handle.sessions.pin("fork", "nvme")
    time.sleep(1)  # for the cached blocks to reach the disk
    chat.append("talk", keys[30:])


def stopped(folder, encryption=()):
    archive = [] if FIRST else ["--archive", str(folder / "archive")]
    server = Server(
        folder, ["--nvme-bytes", "64MiB", *archive, *encryption], "" if FIRST else "[archive]\ndelay_ms = 100\n"
    )
    fill(server)
    server.ctl("session", "export", "talk", "session", "--namespace", "default/chat", *encryption)
    if archive:
        while server.ctl("archive", "list").count(" current ") < 4:
            time.sleep(0.5)
    return server, server.process.terminate


def encrypted(folder):
    (folder / "master-key").write_text("0123456789abcdef" * 4 + "\n")
    return stopped(folder, ["--key-file", "master-key"])


def drives(folder):
    folders = [folder / "drives" / name for name in "abc"]
    for drive in folders:
        drive.mkdir(parents=True)
    server = Server(folder, ["--nvme-bytes", "192MiB", "--nvme-dirs", ",".join(map(str, folders))], 'codec = "raw"\n')
    fill(server)
    return server, server.process.terminate


def idle(folder):
    """All sessions but the pinned one leave for the archive."""
    flags = ["--nvme-bytes", "64MiB", "--archive", str(folder / "archive")]
    server = Server(folder, flags, "[archive]\ndelay_ms = 100\nidle_ms = 5000\n")
    fill(server)

    def stop():
        while server.ctl("archive", "list").count("only_archived, idle") < 3:
            time.sleep(0.5)
        server.process.terminate()

    return server, stop


def owned(folder):
    """The archive has an owner, the mark of a deletion, and token ids that continue those of an earlier upload."""
    archive = folder / "archive"
    server = Server(folder, ["--nvme-bytes", "64MiB", "--archive", str(archive)], "[archive]\ndelay_ms = 100\n")

    def wait_for_copies(count):
        while True:
            status = json.loads(server.ctl("archive", "status", "--json"))
            is_settled = (
                status["ownership"] == "owner" and status["pending_sessions"] == status["pending_deletions"] == 0
            )
            if is_settled and server.ctl("archive", "list").count(" current ") == count:
                return
            time.sleep(0.5)

    fill(server, before_deletion=lambda: wait_for_copies(3))
    chat = server.namespaces[0]
    chat.open("notes", "persistent")
    keys = chat.put("notes", [300] * 4, "cached")
    chat.append("notes", keys[:2])
    wait_for_copies(5)
    chat.append("notes", keys[2:], content=[(9, 3, "image-2")])
    wait_for_copies(5)
    assert any(file.read_bytes().startswith(b"KVKARCH\2") for file in archive.glob("v1/*/sessions/*/*"))
    assert any(archive.glob("deleted/*"))
    return server, server.process.terminate


def implicit(folder: Path) -> tuple[Server, Callable[[], None]]:
    """Ten sessions are implicit, of which the first was used last. Two older ones were, until somebody asked to keep them."""
    server = Server(folder, ["--nvme-bytes", "64MiB"])
    fill(server)
    other = server.namespaces[1]
    names = ["pinned", "opened", *(f"request-{number}" for number in range(10))]
    keys = {name: other.put(name, [200], "cached") for name in names}
    for name in names[:2]:
        other.save(name, keys[name], implicit=True)
    other.handle.sessions.pin("pinned", "nvme")
    other.handle.sessions.open("opened")
    for name in [*names[2:], "request-0"]:
        time.sleep(0.01)  # for each use to have a time of its own
        other.save(name, keys[name], implicit=True)
    return server, server.process.terminate


def backup(folder: Path, encryption: tuple[str, ...] = ()) -> tuple[Server, Callable[[], None]]:
    """Besides the usual sessions, it has a branch, an implicit session, a note and a quota."""
    server = Server(folder, ["--nvme-bytes", "64MiB", *encryption])
    fill(server)
    other = server.namespaces[1]
    first, second, edited = other.put("edited", [300] * 3, "cached")
    other.save("edited", [first, second], "durable")
    other.save("edited", [first, edited], "durable")
    assert len(other.handle.sessions.branches("edited")) == 1
    other.save("request", other.put("request", [200], "cached"), implicit=True)
    other.expected["notes"] = {"probe": other.handle.note("probe", "Zoë, 日本")}
    server.ctl("tenant", "set-quota", "acme", "--dram", "16MiB", "--nvme", "24MiB")
    other.expected["quota"] = {"tenant": "acme", "dram": 16 << 20, "nvme": 24 << 20}
    if encryption:
        name, _, _ = other.handle.sessions.open_private("diary", durability="durable")
        private = Namespace(server, "acme", name, other.expected["weights_id"])
        private.save("diary", private.put("diary", [500, 500], "cached"), "durable")
    server.ctl("backup", "create", "backup", *encryption)
    return server, server.process.terminate


def encrypted_backup(folder: Path) -> tuple[Server, Callable[[], None]]:
    """It also has a private session."""
    (folder / "master-key").write_text("0123456789abcdef" * 4 + "\n")
    return backup(folder, ("--key-file", "master-key"))


def memory_only(folder):
    server = Server(folder, ["--no-nvme"])
    fill(server, nvme=False)
    return server, server.process.terminate


def killed(folder, *, register=False):
    server = Server(folder, ["--nvme-bytes", "64MiB"], "" if FIRST else 'codec = "raw"\n')
    fill(server)
    if register:
        Namespace(server, "acme", "last").put("durable", [600, 600], "durable")

    def kill():
        server.process.kill()
        server.process.wait()
        if FIRST:
            # The effect of the last command is written and not synced. Without it, the migration must convert the command.
            log = max((folder / "data/raft").glob("*.log"))
            os.truncate(log, log.stat().st_size - 1)

    return server, kill


def lossy(folder):
    server = Server(folder, ["--nvme-bytes", "64MiB"])
    chat = Namespace(server, "default", "chat")
    put = [sys.executable, Path(__file__).with_name("put_lossy.py"), server.endpoint.removeprefix("http://")]
    put += [TOKENS["default"], *map(str, chat.handle.describe()["handle"])]
    for key, durability in [("durable", "CLASS_DURABLE"), ("cached", "CLASS_CACHE")]:
        subprocess.run([*put, key, durability], env=os.environ | {"PYTHONPATH": str(STUBS[0])}, check=True)
    chat.expected["blocks"]["durable"] = {"durable": True, "parts": [(0, 0, 500)]}
    chat.expected["gone"].append("cached")
    return server, server.process.terminate


def write(name, case):
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        server, end = case(folder)
        (folder / "expected.json").write_text(json.dumps([namespace.describe() for namespace in server.namespaces]))
        end()
        server.process.wait()
        # The name of the arena depends on the path of the data folder.
        for arena in (folder / "shm").iterdir():
            shutil.move(arena, folder / "dram")
        pack(folder, OUTPUT / f"{name}.tar.gz")


os.umask(0o077)
OUTPUT.mkdir(exist_ok=True)
write("stopped", stopped)
write("killed", killed)
write("memory-only", memory_only)
if FIRST:
    write("killed-after-registration", lambda folder: killed(folder, register=True))
    write("lossy", lossy)
else:
    write("encrypted", encrypted)
if OUTPUT.name not in ("0.1.0", "0.2.0"):
    write("drives", drives)
    write("idle", idle)
if OUTPUT.name not in ("0.1.0", "0.2.0", "0.3.0"):
    write("owned", owned)
if OUTPUT.name not in ("0.1.0", "0.2.0", "0.3.0", "0.4.0"):
    write("implicit", implicit)
    write("backup", backup)
    write("encrypted-backup", encrypted_backup)
