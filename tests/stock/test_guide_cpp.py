"""The guide's C++ program, built with the printed commands, shares blocks with the Python example."""

import subprocess

import grpc
import pytest
from testbed import ROOT, Kvkeepd, sizes

from stock.guide import EXAMPLE, chat, environment, printed, shell
from stock.messages import method

pytestmark = pytest.mark.cpp
PACKAGES = ["g++", "pkg-config", "libprotobuf-dev", "protobuf-compiler"]
TOKEN = "token-of-the-tenant-acme"


@pytest.fixture
def server(tmp_path):
    tokens = tmp_path / "tokens"
    tokens.touch(0o600)
    tokens.write_text(f"acme {TOKEN}\n")
    flags = ["--listen", "127.0.0.1:0", "--tokens-file", tokens, "--require-call-tokens"]
    with Kvkeepd(*flags, *sizes("128MiB", "256MiB")) as running:
        yield running.start()


@pytest.fixture(autouse=True)
def protobuf():
    is_missing = subprocess.call(["sh", "-c", "command -v c++ && command -v protoc && pkg-config protobuf-lite"])
    if is_missing and subprocess.call([ROOT / "ops/deps/install", *PACKAGES]):
        pytest.skip(f"needs the packages {' '.join(PACKAGES)}")


def call(server, name, request):
    found = method(name)
    with grpc.insecure_channel(server.address, [("grpc.enable_http_proxy", 0)]) as channel:
        send = channel.unary_unary(found.path, found.encode, found.reply.FromString)
        return send(request, metadata=[("authorization", f"Bearer {TOKEN}")])


def test_blocks_move_through_registered_memory_in_both_directions(server, tmp_path):
    with chat("python", tmp_path, server.address, "ada", KVKEEP_TOKEN=TOKEN) as example:
        assert example.say(EXAMPLE["prompt"]) == "75 tokens: 0 blocks loaded, 4 computed"
    handle = call(server, "Blocks.RegisterNamespace", EXAMPLE["namespace"]).handle
    numbers = {"NAMESPACE_ID": str(handle.namespace_id), "WEIGHTS_VERSION": str(handle.weights_version)}
    block = EXAMPLE["blocks"][0]

    (tmp_path / "proto").symlink_to(ROOT / "proto")
    commands = printed("getting-started/connectors.md", "c++").replace("/tmp/kvkeep-guide", str(server.data))
    assert block["sha256"] in shell(commands, tmp_path, KVKEEP_TOKEN=TOKEN, TMPDIR=tmp_path, **numbers)

    def run(command, data=b"", token=TOKEN):
        words = [tmp_path / "registered_memory", command, server.data / "kvkeepd.sock", *numbers.values(), block["key"]]
        return subprocess.run(words, input=data, capture_output=True, env=environment(KVKEEP_TOKEN=token), check=False)

    data = run("get").stdout
    assert b"denied" in run("get", token="wrong").stderr
    call(server, "Blocks.Remove", {"handle": handle, "keys": [bytes.fromhex(block["key"])]})
    assert b"the block is a miss" in run("get").stderr
    run("put", data).check_returncode()
    with chat("python", tmp_path, server.address, "bob", KVKEEP_TOKEN=TOKEN) as example:
        assert example.say(EXAMPLE["prompt"][:16]) == "16 tokens: 1 blocks loaded, 0 computed"
