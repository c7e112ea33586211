"""What an operator has: the programs, their settings, and the folders of one server."""

import contextlib
import json
import os
import select
import shutil
import signal
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

from promises import TIMEOUT_S, require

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
    def __init__(self):
        self.folder = Path(tempfile.mkdtemp(prefix="kvkeep-procedures-"))
        self.memory = Path(tempfile.mkdtemp(prefix="kvkeep-procedures-", dir="/dev/shm"))
        self.data = self.folder / "data"
        self.log = self.folder / "kvkeepd.log"
        self.endpoint = f"unix:{self.data}/kvkeepd.sock"
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("KVKEEP_")}
        self.settings = None  # of the last start that has succeeded
        self.process = None

    def start(self, settings, *flags):
        """Returns None, or the reason if the server refuses to start."""
        command = [settings.programs / "kvkeepd", "--config", self.write_configuration(settings), *flags]
        with self.log.open("a") as log:
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, env=self.environment)
        with self.process.stdout as output:
            require(select.select([output], [], [], TIMEOUT_S)[0], "a start ends", self.last_line())
            if output.readline().startswith(b"kvkeepd ready"):
                self.settings = settings
                return None
        require(self.process.wait(TIMEOUT_S) == 1, "a refused start exits with 1", self.last_line())
        return self.last_line()

    def stop(self, kill=False):
        require(self.process.poll() is None, "the server does not crash", self.last_line())
        self.process.send_signal(signal.SIGKILL if kill else signal.SIGTERM)
        require(self.process.wait(TIMEOUT_S) == 0 or kill, "a stop succeeds", self.last_line())

    def ctl(self, *arguments):
        command = [self.settings.programs / "kvkeepctl", "--endpoint", self.endpoint, "--json", *arguments]
        done = subprocess.run(
            command, input="", capture_output=True, text=True, env=self.environment, timeout=120, check=False
        )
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

    def cpu_seconds(self):
        """The time of the processor that the running server has used."""
        if not self.process or self.process.returncode is not None:
            return 0
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def copy(self, source, target):
        subprocess.run(["cp", "-a", "--sparse=always", source, target], check=True)

    def erase(self, folder):
        """Removes a folder and the memory of the stopped server."""
        shutil.rmtree(folder)
        for arena in self.memory.iterdir():
            shutil.rmtree(arena)

    def close(self, keep_folder):
        if self.process:
            self.process.kill()
            self.process.wait()
        shutil.rmtree(self.memory)
        if not keep_folder:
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
            "data_dir": str(self.data),
            "listen.grpc": "off",
            "dram.dir": str(self.memory),
            "dram.bytes": settings.dram_mib * MIB,
            "nvme.off": settings.no_nvme,
            "nvme.bytes": settings.nvme_mib * MIB,
            "nvme.segment_bytes": settings.segment_mib * MIB,
            "nvme.keep_free_bytes": 0,
            "nvme.codec": settings.codec,
        }
        if settings.has_archive:
            values |= {
                "archive.url": str(self.folder / "archive"),
                "archive.delay_ms": 3_600_000 if settings.uploads_lag else 0,
                "archive.list_interval_ms": 100,
                "archive.get_timeout_ms": TIMEOUT_S * 1000,
                "archive.requests_per_s": 100_000,
                "archive.write_bytes_per_s": "4GiB",
                "archive.prefix_bytes": 0,
            }
        if settings.master_keys:
            values["encryption.key_file"] = str(self.write_keys("master-keys", settings.master_keys))
        path = self.folder / "kvkeep.toml"
        path.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in values.items()))
        return path
