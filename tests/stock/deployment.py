"""The servers, proxies and tokens that many sequences share."""

import hashlib
import os
import secrets
import signal
import tempfile
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

from testbed import Kvkeepd, eventually, free_port, own_host, sizes

from stock.libraries import GrpcioChannel, channel_options
from stock.messages import method
from stock.nginx import Nginx
from stock.rights import ROLES, Token

TENANTS = ["acme", "globex", "initech"]
DIRECT = "direct"
PROXIES = {"nginx": False, "nginx with keepalive": True}


@dataclass(frozen=True)
class Setup:
    nodes: int
    has_proxies: bool
    """The servers then require a token in each call."""


SETUPS = {
    "server": Setup(1, has_proxies=False),
    "server-nginx": Setup(1, has_proxies=True),
    "cluster": Setup(3, has_proxies=False),
    "cluster-nginx": Setup(3, has_proxies=True),
}


class Deployment:
    def __init__(self, setup: Setup, is_old: bool = False) -> None:
        """`is_old`: the servers are of release 0.4, which lacks Put, Save and --require-call-tokens."""
        self.setup = setup
        self.is_old = is_old
        self.tokens = {(tenant, role): Token(tenant, role) for tenant in TENANTS for role in ROLES}
        self.addresses = [f"{own_host()}:{free_port()}" for _ in range(setup.nodes)]
        self.routes = {DIRECT: self.addresses}
        self.proxies: dict[str, Nginx] = {}
        self.down: int | None = None
        with ExitStack() as stack:
            self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvk-")))
            self._write_tokens()
            if setup.has_proxies:
                for route, keepalive in PROXIES.items():
                    self.proxies[route] = stack.enter_context(Nginx(self.addresses, keepalive)).start()
                    self.routes[route] = [self.proxies[route].address]
            self.servers = [stack.enter_context(server).start() for server in self._make_servers()]
            self._wait_for_cluster()
            self.close = stack.pop_all().close

    def _make_servers(self) -> list[Kvkeepd]:
        flags = ["--tokens-file", "tokens", "--block-listen", "off", *sizes("128MiB", "128MiB")]
        if self.setup.has_proxies and not self.is_old:
            flags.append("--require-call-tokens")
        servers = [Kvkeepd(*flags, "--listen", address, cwd=self._folder) for address in self.addresses]
        if len(servers) > 1:
            self._write_secret("secret", secrets.token_hex(32))
            peers = [f"{own_host()}:{free_port()}" for _ in servers]
            for index, server in enumerate(servers):
                server.flags += ["--node-name", f"node-{index}", "--node-secret", "secret"]
                server.flags += ["--nodes-listen", peers[index], *(["--join", peers[0]] if index else [])]
        return servers

    def _write_secret(self, name: str, text: str) -> None:
        draft = self._folder / "draft"
        draft.touch(0o600)
        draft.write_text(text)
        draft.replace(self._folder / name)

    def _write_tokens(self) -> None:
        lines = [
            f"{token.tenant} sha256:{hashlib.sha256(token.secret.encode()).hexdigest()} {token.role}\n"
            for token in self.tokens.values()
        ]
        self._write_secret("tokens", "".join(lines))

    def _wait_for_cluster(self) -> None:
        def is_healthy(server: Kvkeepd) -> bool:
            status = server.ctl("cluster", "status", check=False) or {}
            return status.get("state") == "ok" and status["nodes_that_can_fail"] == 1

        if self.setup.nodes > 1:
            eventually(lambda: all(map(is_healthy, self.servers)), 90, "the cluster is OK", every=0.1)

    def connect(self, node: int) -> GrpcioChannel:
        """Returns a channel with a connection of its own."""
        return GrpcioChannel(f"ipv4:{self.addresses[node]}", channel_options("pick_first", secrets.token_hex(8)))

    def revoke(self, token: Token) -> None:
        """Replaces a token by a new one, and returns when every running node refuses it."""
        token.state = "revoked"
        self.tokens[token.tenant, token.role] = Token(token.tenant, token.role)
        self._write_tokens()
        running = [node for node in range(self.setup.nodes) if node != self.down]
        for node in running:
            self.servers[node].process.send_signal(signal.SIGHUP)
        eventually(lambda: all(self._refuses(node, token) for node in running), what=f"the {token} is refused")

    def _refuses(self, node: int, token: Token) -> bool:
        hello = {"major": 1, "instance_id": os.urandom(16), "token": token.secret}
        with closing(self.connect(node)) as channel:
            call = channel.start(method("Blocks.Hello"), [hello], {})
            call.wait()
        return call.code == ("PERMISSION_DENIED" if self.is_old else "UNAUTHENTICATED")

    def take_down(self, node: int, how: str) -> None:
        """`how` is `stop`, `kill` or `lose_memory`."""
        getattr(self.servers[node], how)()
        self.down = node

    def bring_up(self) -> None:
        if self.down is not None:
            self.servers[self.down].start()
            self.down = None
            self._wait_for_cluster()
