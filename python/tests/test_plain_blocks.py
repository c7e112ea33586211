"""What an observer of the network sees when blocks bypass TLS. All ports of all nodes are behind recording proxies."""

import json
import struct
import subprocess
import uuid
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import kvkeep
import pytest
from conftest import BLOCK, TOKENS, blocks, prefix
from testbed import Kvkeepd, clean_environment, eventually, own_host, program
from testbed.cluster import Cluster
from testbed.proxy import RecordingProxy

TOKEN = "kvk-token-0123456789abcdef0123456789abcdef"
TOKEN_IDS = list(range(40, 40 + 2 * TOKENS))
# As protobuf sends them, and as a session's block stores them.
TOKEN_ID_BYTES = [bytes(TOKEN_IDS[:TOKENS]), struct.pack(f"<{TOKENS}I", *TOKEN_IDS[:TOKENS])]


class Network:
    def __init__(self, stack, has_tls):
        settings = {"cluster.silence_timeout_ms": 10_000, "cluster.lookup_timeout_ms": 5000}
        self.stack = stack
        self.cluster = stack.enter_context(Cluster(settings))
        self.cluster.settings["auth.tokens_file"] = self.cluster.new_file(f"acme {TOKEN}\n")
        self.cluster.settings |= self.cluster.new_authority() if has_tls else {}
        self.scheme = "https" if has_tls else "http"
        self.endpoints = []
        self.proxies = {"clients": [], "nodes": []}

    def proxy(self, side, listen, target):
        self.proxies[side].append(self.stack.enter_context(closing(RecordingProxy(listen, target))))
        return self.proxies[side][-1].address

    def add_node(self, *flags):
        node = self.cluster.new_node(next(iter(self.cluster.nodes), None))
        public = node.peer_address.split(":")[0]
        hidden = own_host()
        port = 17200 + 2 * len(self.endpoints)
        self.endpoints.append(self.proxy("clients", f"{public}:{port}", f"{hidden}:{port}"))
        self.proxy("clients", f"{public}:{port + 1}", f"{hidden}:{port + 1}")
        node.peer_address = self.proxy("nodes", f"{public}:0", node.peer_address)
        self.cluster.settings |= {"listen.grpc": f"{hidden}:{port}", "cluster.address": node.peer_address}
        node.flags += flags
        self.cluster.nodes.append(node.start_or_close())

    def namespace(self, node, name, model="m", memory_layout="l"):
        client = kvkeep.Client(
            f"{self.scheme}://{self.endpoints[node]}",
            token=TOKEN,
            ca_file=self.cluster.settings.get("cluster.ca_file"),
            transport="port",
            liveness_timeout=10,
            deadline=60,
        )
        names = {"dtype": "u8", "memory_layout": memory_layout, "hash_algorithm": "h"}
        layout = kvkeep.KvLayout(model, [kvkeep.Group(TOKENS, BLOCK)], tokens_per_block=TOKENS, **names)
        ns = client.namespace(name, layout, "weights")
        assert ns.ready(30), ns.describe()["text"]
        return ns

    def ctl(self, address, *words, **variables):
        """Runs a command over TCP, with a token that is no admin's."""
        command = [program("kvkeepctl"), "--endpoint", f"{self.scheme}://{address}", *words]
        variables |= {"KVKEEP_TOKEN": TOKEN, "KVKEEP_CA": self.cluster.settings.get("cluster.ca_file", "")}
        return subprocess.run(command, env=clean_environment() | variables, capture_output=True, text=True, check=False)

    def count(self, side, needle):
        return sum(proxy.count(needle) for proxy in self.proxies[side])

    def carry(self, writer, reader, count=2, **layout):
        """Puts blocks on one node and gets them on another. Returns on which hops they were visible."""
        name = uuid.uuid4().hex
        keys = prefix(count)
        written = blocks(count)
        loaded = blocks(count)
        with self.namespace(writer, name, **layout) as ns:
            assert ns.put_from(keys, written).all_kept
        in_put = self.count("clients", written[-1][:64])
        with self.namespace(reader, name, **layout) as ns:
            eventually(lambda: ns.get_into(keys, loaded).all_hit)
        assert loaded == written
        in_get = self.count("clients", written[-1][:64]) - in_put
        seen = {"put": in_put, "nodes": self.count("nodes", written[-1][:64]), "get": in_get}
        return {hop for hop, times in seen.items() if times}

    def save_session(self):
        """Saves a session on the first node, and reads it on the second. Returns what was visible."""
        name = uuid.uuid4().hex
        keys = prefix(2)
        written = blocks(2)
        with self.namespace(0, name) as ns:
            assert ns.put_from(keys, written, token_ids=[TOKEN_IDS[:TOKENS], TOKEN_IDS[TOKENS:]]).all_kept
            ns.sessions.open("chat", durability="durable")
            ns.sessions.append("chat", keys, from_block=0, token_ids=TOKEN_IDS)
        with self.namespace(1, name) as ns:
            eventually(lambda: list(ns.sessions.tokens("chat").ids) == TOKEN_IDS)
        needles = {
            "block": written[0][:64],
            "key": keys[0],
            "token": TOKEN.encode(),
            "secret": Path(self.cluster.settings["cluster.secret_file"]).read_bytes(),
            "sent token ids": TOKEN_ID_BYTES[0],
            "stored token ids": TOKEN_ID_BYTES[1],
        }
        return {what for what, needle in needles.items() if any(self.count(side, needle) for side in self.proxies)}


@contextmanager
def network_of(*flags_of_nodes, has_tls=True):
    with ExitStack() as stack:
        network = Network(stack, has_tls)
        for flags in flags_of_nodes:
            network.add_node(*flags)
        yield network


@pytest.fixture(scope="module")
def network():
    with network_of(["--plain-blocks"], ["--plain-blocks"]) as network:
        yield network


@pytest.fixture(autouse=True)
def clients_ask(monkeypatch):
    monkeypatch.setenv("KVKEEP_PLAIN_BLOCKS", "true")


@pytest.mark.parametrize(("count", "threads"), [(2, "4"), (80, "1"), (80, "4")])
def test_blocks_are_plain_on_every_hop(network, monkeypatch, count, threads):
    monkeypatch.setenv("KVKEEP_TCP_THREADS", threads)
    assert network.carry(0, 1, count) == {"put", "nodes", "get"}


def test_secrets_keys_and_token_ids_stay_on_tls(network):
    assert network.save_session() == {"block"}


def test_the_observer_finds_all_of_them_without_tls():
    with network_of([], [], has_tls=False) as network:
        assert network.save_session() == {"block", "key", "token", "secret", "sent token ids", "stored token ids"}


@pytest.mark.parametrize("count", [2, 20])
@pytest.mark.parametrize("layout", [{"model": "token ids"}, {"memory_layout": "llama.cpp-1"}])
def test_blocks_that_hold_token_ids_stay_on_tls(network, layout, count):
    assert network.carry(0, 1, count, **layout) == set()


def test_a_client_that_does_not_ask_keeps_tls(network, monkeypatch):
    monkeypatch.delenv("KVKEEP_PLAIN_BLOCKS")
    assert network.carry(0, 1) == {"nodes"}


def test_a_node_that_does_not_ask_keeps_tls():
    with network_of(["--plain-blocks"], []) as network:
        assert network.carry(0, 1) == {"put"}
        assert network.carry(1, 0) == {"get"}


def findings(report):
    return [f"{check['level']}: {check['found']}" for check in report["checks"] if check["name"] == "plain blocks"]


def test_status_counts_the_unencrypted_bytes(network):
    node = network.cluster.nodes[0]
    network.carry(0, 1)
    eventually(lambda: node.ctl("status")["blocks_over_tcp"]["plain_sent_bytes"] >= 2 * BLOCK)
    assert node.ctl("status")["blocks_over_tcp"]["summary"].startswith("unencrypted for clients and nodes")
    assert findings(node.ctl("doctor", check=False)) == []


def test_status_and_doctor_name_the_node_that_lacks_the_option():
    with network_of(["--plain-blocks"], []) as network:
        first, second = network.cluster.nodes
        expected = f"({second.name}) stay encrypted"
        eventually(lambda: any(expected in warning for warning in first.ctl("status")["warnings"]))
        [found] = findings(first.ctl("doctor", check=False))
        assert expected in found
        assert second.ctl("status")["blocks_over_tcp"]["summary"] == "encrypted with TLS"


@pytest.mark.parametrize("block_port", ["off", "127.0.0.1:0"])
def test_status_calls_blocks_unencrypted_only_if_the_server_has_a_tcp_port(block_port):
    flags = ["--dram-bytes", "64MiB", "--no-nvme", "--listen", "off", "--block-listen", block_port]
    with Kvkeepd(*flags).start_or_close() as server:
        summary = server.ctl("status")["blocks_over_tcp"]["summary"]
    assert summary.startswith("only through the Unix socket" if block_port == "off" else "unencrypted")


def test_status_warns_of_the_option_without_tls():
    with network_of(["--plain-blocks"], has_tls=False) as network:
        assert "no effect without TLS" in " ".join(network.cluster.nodes[0].ctl("status")["warnings"])


@pytest.mark.parametrize(
    ("flags", "variable", "expected"),
    [
        (["--plain-blocks"], "true", "ok: on at both ends"),
        (["--plain-blocks"], "false", "warn: on only at the server"),
        ([], "true", "warn: KVKEEP_PLAIN_BLOCKS has no effect"),
    ],
)
def test_doctor_compares_a_remote_client_with_its_server(flags, variable, expected):
    with network_of(["--unix-socket", "off", *flags]) as network:
        done = network.ctl(network.endpoints[0], "--json", "doctor", KVKEEP_PLAIN_BLOCKS=variable)
        [found] = findings(json.loads(done.stdout))
        assert found.startswith(expected)


@pytest.mark.parametrize(("flags", "has_tls"), [(["--plain-blocks"], True), ([], True), ([], False)])
def test_a_command_at_the_port_for_blocks_or_nodes_names_the_right_one(flags, has_tls):
    with network_of(flags, has_tls=has_tls) as network:
        for address in (network.proxies["clients"][1].address, network.cluster.nodes[0].peer_address):
            assert "use the port of --listen" in network.ctl(address, "status").stderr


@pytest.mark.parametrize("port", [0, 1], ids=["grpc", "blocks"])
def test_a_node_that_joins_at_a_port_for_clients_names_the_right_one(network, port):
    with closing(network.cluster.new_node(None)) as node:
        node.flags += ["--plain-blocks", "--listen", "off", "--node-address", node.peer_address]
        node.start("--join", network.proxies["clients"][port].address, wait=False)
        eventually(lambda: "use the port of listen.nodes" in node.log_file.read_text(), 30)
