"""The launcher of a cluster with small tiers, whose nodes are processes on one loopback address."""

import itertools
import json
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

from .kvkeepd import Kvkeepd
from .process import own_host
from .waiting import eventually

FIRST_PORT = 17100
"""Below the ports that the kernel gives to outgoing connections."""
SETTINGS = {
    "listen.grpc": "off",
    "dram.bytes": "64MiB",
    "dram.ready_bytes": 0,
    "nvme.bytes": "128MiB",
    "nvme.segment_bytes": "16MiB",
    "nvme.keep_free_bytes": 0,
}
NEW_CERTIFICATE = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"


class Node(Kvkeepd):
    def __init__(self, name: str, peer_address: str, settings: Mapping[str, object], **options: Any) -> None:
        """Each start reads `settings` again, and leaves out those that are None."""
        super().__init__("--node-name", name, "--nodes-listen", peer_address, **options)
        self.name = name
        self.peer_address = peer_address
        self._settings = settings

    def start(self, *flags: object, wait: bool = True) -> Self:
        file = self.data.with_suffix(".toml")
        lines = [f"{name} = {json.dumps(value)}\n" for name, value in self._settings.items() if value is not None]
        file.write_text("".join(lines))
        return super().start("--config", file, *flags, wait=wait)

    def ctl(self, *words: object, check: bool = True) -> Any:
        """`status` succeeds only on a node that is ready, so it waits for that."""
        if check and words == ("status",):
            self.wait_until_ready()
        return super().ctl(*words, check=check)

    def wait_until_ready(self) -> None:
        eventually(lambda: self.run_ctl("status").returncode == 0, 120, f"{self.name} is ready")

    def status(self) -> dict[str, Any]:
        """Returns the result of `cluster status`, which is empty if the node does not answer."""
        return self.ctl("cluster", "status", check=False) or {}


class Cluster:
    def __init__(self, settings: Mapping[str, object], programs: Path | None = None) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="kvk-"))
        self.nodes: list[Node] = []
        self._host = own_host()
        self._numbers = itertools.count(1)
        self._programs = programs
        self.settings = {**SETTINGS, "cluster.secret_file": self.new_secret(), **settings}

    def new_file(self, text: str = "") -> str:
        """Returns the path of a file that only its owner can read."""
        with tempfile.NamedTemporaryFile("w", dir=self.folder, delete=False) as file:
            file.write(text)
        return file.name

    def new_secret(self) -> str:
        return self.new_file(secrets.token_hex(32))

    def new_authority(self, name: str | None = None) -> dict[str, str]:
        """Returns the settings for a new authority, and a certificate that it has signed for `name` or the address."""
        authority, authority_key, certificate, key = (self.new_file() for _ in range(4))
        signed = ["-CA", authority, "-CAkey", authority_key, "-addext", "basicConstraints=critical,CA:FALSE"]
        signed += ["-addext", f"subjectAltName=DNS:{name}" if name else f"subjectAltName=IP:{self._host}"]
        for flags in (
            ["-subj", "/CN=kvkeep-ca", "-keyout", authority_key, "-out", authority],
            ["-subj", "/CN=kvkeep", "-keyout", key, "-out", certificate, *signed],
        ):
            subprocess.run([*NEW_CERTIFICATE.split(), *flags], check=True, capture_output=True)
        return {"cluster.ca_file": authority, "listen.tls_cert": certificate, "listen.tls_key": key}

    def new_node(self, through: Node | None, name: str | None = None) -> Node:
        """Returns a node that joins `through` when it starts, or else begins the cluster. The caller must close it."""
        number = next(self._numbers)
        data = self.folder / f"node-{number}"
        address = f"{self._host}:{FIRST_PORT + number}"
        node = Node(name or data.name, address, self.settings, data=data, programs=self._programs)
        node.flags += ["--join", through.peer_address] if through else []
        return node

    def add(self, through: Node | None, name: str | None = None) -> Node:
        self.nodes.append(self.new_node(through, name).start_or_close())
        return self.nodes[-1]

    def form(self, size: int) -> None:
        first = self.add(None)
        for _ in range(size - 1):
            self.add(first)

    def destroy(self, node: Node) -> None:
        """Kills a node, and deletes all but its log."""
        self.nodes.remove(node)
        node.close()
        shutil.rmtree(node.data)

    def running(self) -> list[Node]:
        return [node for node in list(self.nodes) if node.process.poll() is None]

    def cpu_seconds(self) -> float:
        return sum(node.cpu_seconds() for node in self.nodes)

    def close(self, keep_logs: bool = False) -> None:
        for node in list(self.nodes):
            self.destroy(node)
        if not keep_logs:
            shutil.rmtree(self.folder)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        if failure:
            print(f"The logs of the nodes are in {self.folder}")
        self.close(keep_logs=bool(failure))
