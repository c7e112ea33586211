"""Running engines and nodes follow their cluster through a node's restart and through a new certificate authority."""

import http.server
import ssl
import threading
from contextlib import ExitStack
from pathlib import Path

import kvkeep
import pytest
from conftest import BLOCK, TOKENS, blocks, layout, prefix
from testbed import Kvkeepd, eventually, sizes
from testbed.cluster import Cluster

TOKEN = "kvk-token-0123456789abcdef0123456789abcdef"
CERTIFICATE = ("listen.tls_cert", "listen.tls_key")
DAMAGES = {
    "half-written": lambda path: path.write_text(path.read_text()[:-100]),
    "empty": lambda path: path.write_text(""),
    "missing": Path.unlink,
}


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def cluster(stack):
    return stack.enter_context(Cluster({}))


def form(cluster, size):
    """Returns the addresses for clients."""
    addresses = []
    for index in range(size):
        node = cluster.new_node(next(iter(cluster.nodes), None))
        addresses.append(f"{node.peer_address.split(':')[0]}:{17200 + 2 * index}")
        node.flags += ["--listen", addresses[-1]]
        cluster.nodes.append(node.start_or_close())
    wait_until_ok(cluster)
    return addresses


def wait_until_ok(cluster):
    def is_ok():
        return all(node.status().get("state") == "ok" for node in cluster.nodes)

    eventually(is_ok, 120, "the cluster is OK", every=0.2)


def open_namespace(stack, endpoint, ranks=1, **options):
    client = kvkeep.Client(endpoint, transport="port", liveness_timeout=5, deadline=60, **options)
    kv_layout = layout(groups=[kvkeep.Group(TOKENS, BLOCK, ranks=ranks)], tp=ranks)
    ns = stack.enter_context(client.namespace("following", kv_layout, "weights"))
    assert ns.ready(60), ns.describe()["text"]
    return ns


def caches(*ranks):
    """Whether the ranks find and load a new prompt after each has put its part."""
    keys = prefix(2)
    for rank, ns in enumerate(ranks):
        ns.put_from(keys, blocks(2), parts=[(0, rank)], keep=True)
    is_found = ranks[0].lookup(keys).prefix_blocks == 2
    return is_found and all(ns.get_into(keys, blocks(2), parts=[(0, rank)]).all_hit for rank, ns in enumerate(ranks))


def test_ranks_that_started_on_different_nodes_meet_on_the_first(stack, cluster):
    endpoint = ",".join(form(cluster, 3))
    first = cluster.nodes[0]
    early = open_namespace(stack, endpoint, ranks=2)
    first.stop()
    during = open_namespace(stack, endpoint, ranks=2)
    eventually(lambda: caches(early, during), 60, "both use the second node", every=0.2)
    first.start()
    wait_until_ok(cluster)
    late = open_namespace(stack, endpoint, ranks=2)
    for other in (early, during):
        eventually(lambda other=other: caches(late, other), 60, "all use the first node", every=0.2)


def secure(cluster):
    """Returns the files of two authorities, the first of which is in use."""
    old = cluster.new_authority()
    cluster.settings |= {setting: cluster.new_file(Path(file).read_text()) for setting, file in old.items()}
    cluster.settings["auth.tokens_file"] = cluster.new_file(f"acme {TOKEN}\n")
    return old, cluster.new_authority()


def trust(file, *authorities):
    Path(file).write_text("".join(Path(authority["cluster.ca_file"]).read_text() for authority in authorities))


def test_running_engines_and_nodes_follow_a_new_authority(stack, cluster):
    old, new = secure(cluster)
    file = cluster.settings["cluster.ca_file"]
    endpoint = f"https://{form(cluster, 2)[1]}"
    restarted = cluster.nodes[1]
    ns = open_namespace(stack, endpoint, token=TOKEN, ca_file=file)

    def restart_with(authority):
        restarted.stop()
        cluster.settings |= {setting: authority[setting] for setting in CERTIFICATE}
        restarted.start()

    trust(file, old, new)
    restart_with(new)
    wait_until_ok(cluster)
    eventually(lambda: caches(ns), 60, "the engine accepts the new authority", every=0.2)

    trust(file, new)
    restart_with(old)

    def is_refused():
        warnings = cluster.nodes[0].ctl("status", check=False)["warnings"]
        return any("its certificate is not valid" in warning for warning in warnings)

    eventually(is_refused, 60, "the other node refuses the withdrawn authority", every=0.2)
    assert not caches(ns)


@pytest.mark.parametrize("damage", DAMAGES)
def test_an_unusable_file_of_authorities_cuts_nobody_off(stack, cluster, damage):
    authority, _ = secure(cluster)
    file = Path(cluster.settings["cluster.ca_file"])
    endpoint = f"https://{form(cluster, 2)[1]}"
    running, restarted = cluster.nodes
    ns = open_namespace(stack, endpoint, token=TOKEN, ca_file=file)

    DAMAGES[damage](file)
    restarted.stop()
    cluster.settings["cluster.ca_file"] = authority["cluster.ca_file"]
    restarted.start()

    wait_until_ok(cluster)
    eventually(lambda: caches(ns), 60, "the engine connects again", every=0.2)
    later = open_namespace(stack, endpoint, token=TOKEN, ca_file=file)
    eventually(lambda: caches(later), 60, "a new client of the process connects", every=0.2)

    def warns():
        warnings = running.ctl("status", check=False)["warnings"]
        return any(warning.startswith("cluster.ca_file: the file was changed") for warning in warnings)

    eventually(warns, 60, "the status names the file", every=0.2)


class EmptyBucket(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = b"<ListBucketResult></ListBucketResult>" if "list-type" in self.path else b""
        self.send_response(200 if body else 404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def test_the_archive_follows_a_new_authority(stack, cluster):
    old, new = (cluster.new_authority("localhost") for _ in range(2))
    file = cluster.new_file()
    trust(file, old)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*(new[setting] for setting in CERTIFICATE))
    bucket = stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), EmptyBucket))
    bucket.socket = context.wrap_socket(bucket.socket, server_side=True)
    threading.Thread(target=bucket.serve_forever, args=(0.02,), daemon=True).start()
    stack.callback(bucket.shutdown)
    environment = {
        "AWS_ENDPOINT": f"https://localhost:{bucket.server_port}",
        "AWS_REGION": "test",
        "AWS_ACCESS_KEY_ID": "tester",
        "AWS_SECRET_ACCESS_KEY": "test",
        "SSL_CERT_FILE": file,
    }
    flags = ["--listen", "off", "--archive", "s3://bucket/path", *sizes("64MiB", "128MiB")]
    server = stack.enter_context(Kvkeepd(*flags, environment=environment)).start()
    assert server.run_ctl("archive", "list").returncode != 0

    trust(file, old, new)
    eventually(lambda: server.run_ctl("archive", "list").returncode == 0, 120, "the archive is listed", every=0.5)
