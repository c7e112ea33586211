"""A SQLite file and a real PostgreSQL, which tests read with those databases' own clients."""

import contextlib
import itertools
import json
import os
import pwd
import re
import shutil
import signal
import sqlite3
import subprocess
from pathlib import Path

import pytest
from testbed import Process, eventually, own_host, program
from testbed.process import clean_environment

PASSWORD = "pass-of-the-database"


def unprivileged(*paths: Path) -> list[str]:
    """Returns the start of a command whose user owns `paths`. PostgreSQL and PgBouncer refuse to run as root."""
    if os.geteuid() != 0:
        return []
    nobody = pwd.getpwnam("nobody")
    for path in paths:
        os.chown(path, nobody.pw_uid, nobody.pw_gid)
    return ["setpriv", f"--reuid={nobody.pw_uid}", f"--regid={nobody.pw_gid}", "--clear-groups"]


class Postgres(Process):
    def __init__(self, *flags: object, port: int = 5432) -> None:
        found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
        if not found:
            pytest.skip("needs PostgreSQL's initdb")
        super().__init__(*flags, cwd=Path("/"))
        self.programs = Path(found).resolve().parent
        self.host = own_host()
        self.folder = self.temporary_folder()
        self.port = port
        self._numbers = itertools.count()
        (self.folder / "password").write_text(PASSWORD)
        self._unprivileged = unprivileged(self.folder, self.folder / "password")
        options = [
            "-U",
            "kvkeep",
            "--auth-host=scram-sha-256",
            "--pwfile=password",
            "--no-sync",
            "--no-locale",
            "-EUTF8",
        ]
        command = [*self._unprivileged, self.programs / "initdb", *options, "data"]
        subprocess.run(command, cwd=self.folder, check=True, capture_output=True)
        self.start_or_close()

    def command(self) -> list[object]:
        places = ["-D", self.folder / "data", "-h", self.host, "-k", self.folder, "-p", self.port]
        return [*self._unprivileged, self.programs / "postgres", *places]

    def is_ready(self) -> bool:
        return "is ready to accept" in self.log()

    def pids(self) -> list[int]:
        pid = self.process.pid
        listed = subprocess.run(["ps", "-o", "pid=", "--ppid", str(pid)], capture_output=True, check=False).stdout
        return [pid, *map(int, listed.split())]

    def kill(self) -> None:
        if self.process and self.process.poll() is None:
            self.pause()
            # A new server does not start while a process of the former one has the shared memory.
            for child in self.pids()[1:]:
                os.kill(child, signal.SIGKILL)
                eventually(lambda child=child: "State:\tZ" in Path(f"/proc/{child}/status").read_text())
        super().kill()

    def close(self) -> None:
        if self.process and self.process.poll() is None:
            self.process.send_signal(signal.SIGQUIT)
            self.process.wait()
        super().close()

    def query(self, name: str, statement: str) -> list[str]:
        command = [self.programs / "psql", "-XAtq", "-h", self.folder, f"-p{self.port}", "-U", "kvkeep", name]
        return subprocess.check_output([*command, "-c", statement], text=True, env=clean_environment()).splitlines()

    def new_database(self) -> "PostgresDatabase":
        name = f"chats{next(self._numbers)}"
        self.query("postgres", f"CREATE DATABASE {name}")
        return PostgresDatabase(self, name)


class PgBouncer(Process):
    """Shares two connections to each database of `server` among its clients."""

    def __init__(self, server: Postgres, mode: str) -> None:
        found = shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")
        if not found:
            pytest.skip("needs pgbouncer")
        super().__init__(cwd=Path("/"))
        self.host = own_host()
        folder = self.temporary_folder()
        (folder / "users").write_text(f'"kvkeep" "{PASSWORD}"\n')
        (folder / "settings").write_text(
            f"[databases]\n* = host={server.folder} port={server.port}\n"
            f"[pgbouncer]\nlisten_addr = {self.host}\nlisten_port = 6432\nunix_socket_dir =\n"
            f"auth_type = scram-sha-256\nauth_file = {folder}/users\n"
            f"pool_mode = {mode}\ndefault_pool_size = 2\nserver_round_robin = 1\n"
        )
        self.flags = [*unprivileged(folder, *folder.iterdir()), found, folder / "settings"]
        self.start_or_close()

    def is_ready(self) -> bool:
        return "process up" in self.log()

    def address_of(self, database: "PostgresDatabase") -> str:
        return f"postgres://kvkeep:{PASSWORD}@{self.host}:6432/{database.name}"


class Database:
    address: str
    kind: str

    @property
    def flags(self) -> tuple[str, str]:
        return "--database", self.address

    def count(self, table: str) -> int:
        return int(self.query(f"SELECT count(*) FROM {table}")[0])

    def command(self, *words: object) -> list[str]:
        return [str(word) for word in (program("kvkeep-gateway"), *words, *self.flags)]

    def run(self, *words: object, **environment: str) -> str:
        return subprocess.check_output(self.command(*words), text=True, env=clean_environment() | environment)

    def refusal(self, *words: object, **environment: str) -> str:
        """Returns the error of a command that must fail."""
        environment = clean_environment() | environment
        result = subprocess.run(self.command(*words), text=True, env=environment, capture_output=True, check=False)
        assert (result.returncode, result.stdout) == (1, ""), words
        return result.stderr

    def user(self, *words: object) -> list[dict]:
        return [json.loads(line) for line in self.run("user", *words).splitlines()]


class Sqlite(Database):
    kind = "sqlite"

    def __init__(self, folder: Path) -> None:
        self.path = folder / "database" / "chats.db"
        self.address = str(self.path)

    def query(self, statement: str) -> list:
        with contextlib.closing(sqlite3.connect(self.path, timeout=60, isolation_level=None)) as connection:
            return [row[0] for row in connection.execute(statement)]

    def texts(self) -> list[bytes]:
        return self.query("SELECT body FROM texts")

    def everything(self) -> bytes:
        return b"".join(path.read_bytes() for path in self.path.parent.iterdir())

    def size(self) -> int:
        return self.query("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size")[0]

    def backup(self) -> "Sqlite":
        copy = Sqlite(self.path.parents[1] / "backup")
        copy.path.parent.mkdir(parents=True)
        self.query(f"VACUUM INTO '{copy.path}'")
        return copy

    def write_to(self, folder: Path) -> None:
        shutil.copytree(self.path.parent, folder)

    def read_from(self, folder: Path) -> None:
        shutil.copytree(folder, self.path.parent)


class PostgresDatabase(Database):
    kind = "postgres"

    def __init__(self, server: Postgres, name: str) -> None:
        self.server = server
        self.name = name
        port = "" if server.port == 5432 else f":{server.port}"
        self.address = f"postgres://kvkeep:{PASSWORD}@{server.host}{port}/{name}"

    def query(self, statement: str) -> list[str]:
        return self.server.query(self.name, statement)

    def texts(self) -> list[bytes]:
        return [bytes.fromhex(body[2:]) for body in self.query("SELECT body FROM texts")]

    def everything(self) -> bytes:
        environment = os.environ | {"PGOPTIONS": "-c bytea_output=escape"}
        return subprocess.check_output([self.server.programs / "pg_dump", self.address], env=environment)

    def size(self) -> int:
        return int(self.query("SELECT sum(pg_total_relation_size(relid)) FROM pg_stat_user_tables")[0])

    def backup(self) -> "PostgresDatabase":
        copy = self.server.new_database()
        copy.load(self.everything())
        return copy

    def load(self, dump: bytes) -> None:
        command = [self.server.programs / "psql", "-Xq", "-v", "ON_ERROR_STOP=1", self.address]
        subprocess.run(command, input=dump, check=True, stdout=subprocess.DEVNULL)

    def write_to(self, folder: Path) -> None:
        # Only recent versions of psql know these commands, which guard against a hostile server.
        dump = re.sub(rb"(?m)^\\(un)?restrict \w+\n", b"", self.everything())
        folder.mkdir()
        (folder / "dump.sql").write_bytes(dump)

    def read_from(self, folder: Path) -> None:
        self.load((folder / "dump.sql").read_bytes())
