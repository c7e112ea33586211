"""What an operator has: the programs, their settings, and the folders of one server."""

import contextlib
import json
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from guarantees import TIMEOUT_S, require
from testbed import Kvkeepd, StartError

MIB = 1 << 20


@dataclass(frozen=True)
class Settings:
    programs: Path
    codec: str
    segment_mib: int
    dram_mib: int
    nvme_mib: int
    has_archive: bool
    master_keys: tuple
    listed_objects: int | None
    heartbeat_ms: int | None = None
    sessions_leave: bool = False
    uploads_lag: bool = False  # No upload is ever due, so the model knows exactly what the archive lacks.
    no_nvme: bool = False


@dataclass(frozen=True)
class Reply:
    """The result of a command of `kvkeepctl`."""

    command: str
    code: int
    output: str
    errors: str

    def __getitem__(self, name):
        return json.loads(self.output)[name]

    def __str__(self):
        return f"`{self.command}` exits with {self.code}: {' '.join((self.errors + self.output).split())[:1200]}"


class Host:
    def __init__(self, folder, storage):
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.storage = storage
        self.server = server = Kvkeepd(data=folder / "data", environment=storage.variables)
        self.data = server.data
        self.log = server.log_file
        self.endpoint = server.endpoint
        self.settings = None  # of the last start that has succeeded

    @property
    def process(self):
        return self.server.process

    def start(self, settings, *flags):
        """Returns None, or the reason if the server refuses to start."""
        self.server.programs = settings.programs
        try:
            self.server.start("--config", self.write_configuration(settings), *flags)
        except StartError:
            require(self.process.returncode == 1, "a refused start exits with 1", self.last_line())
            return self.last_line()
        self.settings = settings
        return None

    def stop(self, kill=False):
        require(self.process.poll() is None, "the server does not crash", self.last_line())
        if kill:
            self.server.kill()
        else:
            require(self.server.stop() == 0, "a stop succeeds", self.last_line())

    def ctl(self, *arguments):
        done = self.server.run_ctl("--timeout-ms", TIMEOUT_S * 1000, *arguments)
        reply = Reply(" ".join(map(str, arguments)), done.returncode, done.stdout, done.stderr)
        require(reply.code in (0, 1, 2, 4), "a command gets an answer", reply)
        require(reply.code == 0 or reply.errors.strip(), "a refusal has a reason", reply)
        return reply

    def must(self, *arguments):
        reply = self.ctl(*arguments)
        require(reply.code == 0, f"`{' '.join(arguments[:2])}` succeeds", reply)
        return reply

    def key_flags(self, keys):
        return ["--key-file", self.write_keys("file-keys", keys)] if keys else []

    def nvme_file_bytes(self):
        total = 0
        for segment in (self.data / "nvme/segments").iterdir():
            with contextlib.suppress(FileNotFoundError):
                total += segment.stat().st_size
        return total

    def copy(self, source, target):
        subprocess.run(["cp", "-a", "--sparse=always", source, target], check=True)

    def erase(self, folder):
        """Removes a folder and the memory of the stopped server."""
        shutil.rmtree(folder)
        self.server.lose_memory()

    def close(self, keep_folder):
        self.server.close()
        if keep_folder:
            # The bucket ends with the run.
            with contextlib.suppress(FileNotFoundError):
                self.storage.files.rename(self.folder / "archive")
        else:
            shutil.rmtree(self.storage.files, ignore_errors=True)
            shutil.rmtree(self.folder)

    def last_line(self):
        return self.log.read_text().strip().rpartition("\n")[2]

    def write_keys(self, name, keys):
        path = self.folder / name
        path.touch(0o600)
        path.write_text("\n".join(keys) + "\n")
        return path

    def write_configuration(self, settings):
        values = {
            "listen.grpc": "off",
            "dram.bytes": settings.dram_mib * MIB,
            "nvme.off": settings.no_nvme,
            "nvme.bytes": settings.nvme_mib * MIB,
            "nvme.segment_bytes": settings.segment_mib * MIB,
            "nvme.keep_free_bytes": 0,
            "nvme.codec": settings.codec,
        }
        if settings.has_archive:
            values |= {
                "archive.url": self.storage.url,
                "archive.delay_ms": 3_600_000 if settings.uploads_lag else 0,
                "archive.list_interval_ms": 400,
                "archive.get_timeout_ms": TIMEOUT_S * 1000,
                "archive.requests_per_s": 100_000,
                "archive.write_bytes_per_s": "4GiB",
                "archive.prefix_bytes": 0,
                # Older releases lack these, so None leaves them out.
                "archive.listed_objects": settings.listed_objects,
                "archive.heartbeat_ms": settings.heartbeat_ms,
                "archive.idle_ms": 1 if settings.sessions_leave else None,
            }
        if settings.master_keys:
            values["encryption.key_file"] = str(self.write_keys("master-keys", settings.master_keys))
        path = self.folder / "kvkeep.toml"
        path.write_text(
            "".join(f"{name} = {json.dumps(value)}\n" for name, value in values.items() if value is not None)
        )
        return path
