"""What an observer of the network sees when blocks bypass TLS. All ports of all nodes are behind recording proxies."""

import struct
import uuid
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import kvkeep
import pytest
from conftest import BLOCK, TOKENS, blocks, prefix
from testbed import eventually, own_host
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
