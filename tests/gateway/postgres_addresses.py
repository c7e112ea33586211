"""A server with several roles and certificates, and random ways to name it.

Every case names this server's host or socket, so that no client falls back to the default socket of the machine.
"""

import random
import re
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

from databases import Postgres, unprivileged
from testbed import program
from testbed.process import clean_environment

ROLES = {"app": "hunter2/x%y?", "o'neil@corp": "hunter2 :\\'@#é=&", "secure": "hunter2", "holder": "hunter2-unused"}
DATABASES = ["app", "my chats"]
ACCESS = """local all kvkeep trust
local all all scram-sha-256
hostssl all holder all cert
hostnossl all secure,holder all reject
host all all all scram-sha-256
"""
VARIABLES = {
    "application_name": "PGAPPNAME",
    "channel_binding": "PGCHANNELBINDING",
    "dbname": "PGDATABASE",
    "ssl_max_protocol_version": "PGSSLMAXPROTOCOLVERSION",
    "target_session_attrs": "PGTARGETSESSIONATTRS",
}


@dataclass
class Case:
    address: str
    environment: dict[str, str] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)
    """They are in the home folder, which is also the current one."""

    def run(self, command: list[object], home: Path) -> subprocess.CompletedProcess[str]:
        for name, text in self.files.items():
            (home / name).parent.mkdir(exist_ok=True)
            (home / name).touch(0o600)
            (home / name).write_text(text)
        environment = clean_environment() | {"HOME": str(home), "PGSYSCONFDIR": str(home)} | self.environment
        return subprocess.run(
            [*command, self.address], cwd=home, env=environment, text=True, capture_output=True, check=False
        )

    def list_users(self, home: Path) -> subprocess.CompletedProcess[str]:
        result = self.run([program("kvkeep-gateway"), "user", "list", "--database"], home)
        assert "hunter2" not in result.stderr
        return result


class SecuredPostgres(Postgres):
    def __init__(self) -> None:
        super().__init__("--log_connections=on", "--fsync=off", port=5433)
        self.certificates = self.temporary_folder()

    def secure(self) -> None:
        name = f"-addext subjectAltName=IP:{self.host}"
        issued = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
        for file, options in {"ca": "", "self": name, "server": f"{issued} {name}", "holder": issued}.items():
            key = f"-nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout {file}.key"
            command = f"openssl req -x509 {key} -out {file}.crt -subj /CN={file} {options}"
            subprocess.run(command.split(), cwd=self.certificates, check=True, capture_output=True)
        for role, password in ROLES.items():
            self.query("postgres", f'CREATE ROLE "{role}" LOGIN SUPERUSER PASSWORD $${password}$$')
        for database in DATABASES:
            self.query("postgres", f'CREATE DATABASE "{database}"')
        (self.folder / "data/pg_hba.conf").write_text(ACCESS)
        self.flags += ["-l", "--ssl_ca_file=ca.crt", "-k", f"{self.folder},@{self.folder.name}"]
        self.present("server")

    def present(self, certificate: str) -> None:
        for name, source in {
            "server.crt": f"{certificate}.crt",
            "server.key": f"{certificate}.key",
            "ca.crt": "ca.crt",
        }.items():
            copy = self.folder / "data" / name
            copy.touch(0o600)
            copy.write_bytes((self.certificates / source).read_bytes())
            unprivileged(copy)
        self.stop()
        self.start()

    def last_login(self) -> tuple[bool, str, str]:
        """Returns whether it came through the socket, its user, database and application, and its version of TLS."""
        log = self.log()
        login, _, tls = log.rpartition("connection authorized: ")[2].partition("\n")[0].partition(" SSL enabled")
        is_local = log.rpartition("connection received: ")[2].startswith("host=[local]")
        return is_local, re.sub(r" application_name=(psql|kvkeep-gateway/\S+)", "", login), tls.partition(",")[0]


def draw_parameters(rng: random.Random, server: SecuredPostgres) -> dict[str, str]:
    """Leaves out the differences from libpq that the manual lists."""
    user = rng.choice(list(ROLES))
    hosts = [server.host] * 3 + [str(server.folder), f"@{server.folder.name}", f"{server.certificates},{server.host}"]
    parameters = {"host": rng.choice(hosts), "port": str(server.port), "user": user}
    if rng.random() < 0.15:
        parameters |= {"host": rng.choice([server.host, "other.invalid"]), "hostaddr": server.host}
    parameters["sslrootcert"] = str(server.certificates / "ca.crt")
    optional = {
        "dbname": (0.9, DATABASES),
        "password": (0.5, [ROLES[user]] * 8 + ["", "hunter2-wrong"]),
        "sslmode": (0.7, ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"]),
        "application_name": (0.3, ["chat", "a 'b' \\c=d&e+f"]),
        "options": (0.2, ["-c search_path=public", "-c work_mem=1MB -c jit=off", "-c search_path=nothing"]),
        "connect_timeout": (0.2, ["0", "100", "100", "soon"]),
        "target_session_attrs": (0.2, ["any", "read-write", "primary", "read-only", "standby"]),
        "channel_binding": (0.2, ["disable", "prefer", "require"]),
        "ssl_max_protocol_version": (0.2, ["TLSv1.2", "TLSv1.3"]),
        "gssencmode": (0.1, ["disable"]),
        "keepalives_count": (0.1, ["3"]),
    }
    parameters |= {name: rng.choice(values) for name, (share, values) in optional.items() if rng.random() < share}
    if parameters.get("channel_binding") == "require" and parameters.get("sslmode") == "allow":
        del parameters["sslmode"]
    if parameters.get("sslmode") in ("require", "verify-ca", "verify-full") and rng.random() < 0.15:
        parameters["sslrootcert"] = str(server.certificates / "self.crt")
    if user == "holder" and rng.random() < 0.9:
        parameters |= {"sslcert": f"{server.certificates}/holder.crt", "sslkey": f"{server.certificates}/holder.key"}
    return parameters


def draw_case(rng: random.Random, parameters: dict[str, str], server: SecuredPostgres) -> Case:
    """Puts each parameter into the address, a service or a variable, and sometimes a wrong value into a later one of these."""
    passfile = rng.choice([".pgpass", "passwords"])
    files = {passfile: _password_file(rng, parameters)}
    sources = address, service, variables = [{}, {}, {}]
    for name, value in (parameters | ({} if passfile == ".pgpass" else {"passfile": passfile})).items():
        first, *later = sources[rng.choice([0, 0, 1, 2]) :]
        first[name] = value
        if later and rng.random() < 0.3:
            rng.choice(later)[name] = str(server.certificates / "wrong")
    environment = {}
    if service:
        rng.choice([address, variables])["service"] = "chat"
        lines = [
            "# Services",
            "[chatter]",
            "user=wrong",
            "",
            "[chat]",
            *map("=".join, service.items()),
            "[last]",
            "dbname=wrong",
        ]
        file = rng.choice([".pg_service.conf", "pg_service.conf", "services"])
        files[file] = rng.choice(["\n", "\r\n", " \n\t"]).join(lines)
        environment |= {"PGSERVICEFILE": file} if file == "services" else {}
    environment |= {VARIABLES.get(name, f"PG{name.upper()}"): value for name, value in variables.items()}
    return Case((_keywords if address and rng.random() < 0.5 else _url)(rng, address), environment, files)


def _password_file(rng: random.Random, parameters: dict[str, str]) -> str:
    user = parameters["user"]
    wanted = [parameters["host"].split(",")[-1], parameters["port"], parameters.get("dbname", user), user]
    lines = ["#*:*:*:*:hunter2-comment", "", "*:*"]
    for wrong in [*rng.sample(range(4), 2), None]:
        fields = [value + "1" if index == wrong else rng.choice([value, "*"]) for index, value in enumerate(wanted)]
        password = ROLES[user] if wrong is None else "hunter2-wrong"
        lines.append(":".join(re.sub(r"[:\\]", r"\\\g<0>", text) for text in [*fields, password]))
    return rng.choice(["\n", "\r\n"]).join([*lines, "*:*:*:*:hunter2-late"])


def _keywords(rng: random.Random, parameters: dict[str, str]) -> str:
    pairs = ["user=replaced"] if "user" in parameters and rng.random() < 0.2 else []
    for name, value in rng.sample(list(parameters.items()), len(parameters)):
        escaped = re.sub(r"['\\]", r"\\\g<0>", value)
        text = escaped.replace(" ", "\\ ") if value and rng.random() < 0.6 else f"'{escaped}'"
        pairs.append(name + rng.choice(["=", "=", " = "]) + text)
    return rng.choice([" ", "\t ", "\n"]).join(pairs)


def _url(rng: random.Random, parameters: dict[str, str]) -> str:
    rest = dict(parameters)

    def part(name: str, before: str = "") -> str:
        return before + quote(rest.pop(name), safe="") if rest.get(name) and rng.random() < 0.7 else ""

    credentials = part("user") + part("password", ":")
    host = part("host")
    port = part("port", ":")
    servers = ",".join(name + port for name in host.split("%2C")) if port else host
    place = credentials + "@" * bool(credentials) + servers + "/" + part("dbname")
    query = "&".join(f"{name}={quote(value, safe=rng.choice(['', '/@:+,']))}" for name, value in rest.items())
    return f"{rng.choice(['postgres', 'postgresql'])}://{place}{'?' * bool(query)}{query}"
