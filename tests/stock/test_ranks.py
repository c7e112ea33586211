"""The set-ups of docs/reference/grpc.md keep the ranks of an engine on one node, and the status warns if another one does not."""

import secrets
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import grpc
import pytest
from testbed import eventually, free_port, own_host
from testbed.cluster import Cluster

from stock.contents import LAYOUT
from stock.guide import printed
from stock.messages import method
from stock.nginx import Nginx

PAGE = "reference/grpc.md"
TOKEN = "kvk-token-0123456789abcdef0123456789abcdef"
RANKS = 2
BLOCKS = 4
WARNING = "lack the parts of some ranks"
GROUP = {"all": {}, "tokens_per_part": LAYOUT["tokens_per_block"], "ranks": RANKS, "size": {"exact": 16}}
NAMESPACE = {
    "name": "divided",
    "layout": LAYOUT | {"topology": {"canonical": False, "tp": RANKS, "pp": 1, "cp": 1}, "groups": [GROUP]},
    "weights_id": "w",
}
# The ranks share no connection, as if each were a process.
OWN_CONNECTION = [
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.default_authority", "localhost"),
]


class Nodes:
    """Three nodes with TLS and tokens."""

    def __init__(self, stack):
        self.stack = stack
        settings = {"cluster.tls_name": "localhost", "auth.require_call_tokens": True, "listen.block": "off"}
        self.cluster = stack.enter_context(Cluster(settings))
        self.files = self.cluster.new_authority("localhost")
        self.cluster.settings |= self.files | {"auth.tokens_file": self.cluster.new_file(f"acme {TOKEN}\n")}
        self.addresses = [f"{own_host()}:{free_port()}" for _ in range(3)]
        for address in self.addresses:
            node = self.cluster.new_node(next(iter(self.cluster.nodes), None))
            node.flags += ["--listen", address]
            self.cluster.nodes.append(node.start_or_close())
        self.by_name = {node.name: node for node in self.cluster.nodes}
        self.wait_until_ok()

    def wait_until_ok(self):
        def is_ok(status):
            return status.get("state") == "ok" and status["nodes_that_can_fail"] == 1

        eventually(lambda: all(is_ok(node.status()) for node in self.cluster.nodes), 120, "the cluster is OK", 0.2)

    def channel(self, address, options):
        credentials = grpc.ssl_channel_credentials(Path(self.files["cluster.ca_file"]).read_bytes())
        return self.stack.enter_context(grpc.secure_channel(address, credentials, [*OWN_CONNECTION, *options]))

    def start_printed_nginx(self):
        nginx = self.stack.enter_context(Nginx([], keepalive=True))
        section = printed(PAGE, "grpc_pass").replace("listen 443", f"listen {nginx.address}")
        (line,) = (line for line in section.splitlines(keepends=True) if "10.0.0.5:7070" in line)
        section = section.replace(line, "".join(line.replace("10.0.0.5:7070", each) for each in self.addresses))
        for name, setting in {"cert": "listen.tls_cert", "key": "listen.tls_key", "ca": "cluster.ca_file"}.items():
            section = section.replace(f"/etc/nginx/kvkeep/{name}.pem", self.files[setting])
        # On a busy machine, nginx would take a slow handshake for a failed node.
        section = section.replace("grpc_connect_timeout 2s", "grpc_connect_timeout 60s")
        config = nginx.log_file.with_name("nginx.conf")
        head = config.read_text().partition("upstream kvkeep")[0]
        config.write_text(head + section.replace("kvkeep.example", "localhost") + "}")
        return nginx.start().address


class Engine:
    def __init__(self, nodes, addresses_of_ranks):
        example = {"grpc": grpc}
        exec(printed(PAGE, "on_first_node"), example)  # noqa: S102
        self._ranks = [
            partial(example["on_first_node"], [nodes.channel(address, example["OPTIONS"]) for address in addresses])
            for addresses in addresses_of_ranks
        ]
        self._metadata = [("authorization", f"Bearer {TOKEN}"), ("kvkeep-instance", secrets.token_hex(16))]
        self._handle = self.call(0, "RegisterNamespace", NAMESPACE).handle

    def call(self, rank, name, fields, *more):
        found = method(f"Blocks.{name}")
        options = {"metadata": self._metadata, "timeout": 60}

        def on(channel):
            stub = (found.path, found.encode, found.reply.FromString)
            if found.streams_requests:
                return channel.stream_unary(*stub)(iter([fields, *more]), **options)
            if found.streams_replies:
                return list(channel.unary_stream(*stub)(fields, **options))
            return channel.unary_unary(*stub)(fields, **options)

        return self._ranks[rank](on)

    def node_of(self, rank):
        """Returns None if the call fails, as one can while a node stops."""
        with suppress(grpc.RpcError):
            return self.call(rank, "Hello", {"major": 1}).node

    def nodes(self):
        return {self.node_of(rank) for rank in range(RANKS)}

    def put(self, keys, ranks=range(RANKS)):
        for rank in ranks:
            blocks = [{"key": key, "parts": [{"rank": rank, "length": 16}]} for key in keys]
            reserve = {"handle": self._handle, "blocks": blocks, "retention": "RETENTION_KEEP"}
            self.call(rank, "Put", {"reserve": reserve}, *({"data": part(key, rank)} for key in keys))

    def found(self, keys):
        return self.call(0, "Lookup", {"queries": [{"handle": self._handle, "keys": keys}]}).results[0].prefix_blocks

    def check_new_prompts(self):
        for _ in range(6):
            keys = new_keys()
            self.put(keys)
            assert self.found(keys) == BLOCKS
            for rank in range(RANKS):
                items = [{"key": key, "rank": rank} for key in keys]
                chunks = self.call(rank, "Get", {"handle": self._handle, "items": items})
                assert b"".join(chunk.data for chunk in chunks) == b"".join(part(key, rank) for key in keys)


def new_keys():
    return [secrets.token_bytes(15) for _ in range(BLOCKS)]


def part(key, rank):
    return key + bytes([rank])


@pytest.fixture
def nodes():
    with ExitStack() as stack:
        yield Nodes(stack)


@pytest.mark.parametrize("route", ["direct", "nginx"])
def test_the_ranks_stay_together_while_their_node_restarts(nodes, route):
    addresses = [nodes.start_printed_nginx()] if route == "nginx" else nodes.addresses
    engine = Engine(nodes, [addresses] * RANKS)
    eventually(lambda: len(engine.nodes()) == 1, 60, "the ranks have connected")
    engine.check_new_prompts()
    (home,) = engine.nodes()

    nodes.by_name[home].stop()
    eventually(lambda: engine.node_of(0) not in {home, None}, 60, "one rank moves, and the other makes no call")
    nodes.by_name[home].start()
    nodes.wait_until_ok()
    eventually(lambda: engine.nodes() == {home}, 60, "the ranks return")
    engine.check_new_prompts()

    nodes.by_name[home].kill()
    eventually(lambda: engine.nodes().isdisjoint({home, None}), 60, "the ranks move")
    engine.check_new_prompts()


def test_the_status_warns_while_the_ranks_use_different_nodes(nodes):
    first, second, third = nodes.cluster.nodes
    apart = Engine(nodes, [[address] for address in nodes.addresses[:RANKS]])
    together = Engine(nodes, [nodes.addresses[2:]] * RANKS)
    prompts = []

    def warnings(node):
        return [warning for warning in node.ctl("status", check=False)["warnings"] if WARNING in warning]

    def serve_until_warned():
        prompts.append(new_keys())
        apart.put(prompts[-1])
        together.put(new_keys())
        return warnings(first) and warnings(second)

    (warning,) = eventually(serve_until_warned, 120, "both nodes warn", every=0.5)
    assert "the namespace divided of the tenant acme" in warning
    assert apart.found(prompts[0]) == 0
    assert not warnings(third)

    def warned_nodes(asked):
        status = asked.status()
        return status.get("state") == "ok" and sum(WARNING in found["warning"] for found in status["warnings"])

    for asked in (first, third):
        eventually(lambda asked=asked: warned_nodes(asked) == 2, 60, "the cluster is OK, and names both nodes", 0.2)

    mended = Engine(nodes, [nodes.addresses] * RANKS)
    for keys in prompts:
        mended.put(keys)
    assert not warnings(first)
    eventually(lambda: not warnings(second), 60, "the second node learns that the blocks are whole", 0.2)
