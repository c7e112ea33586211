"""The examples, commands and nginx configuration of the guide and the reference work with real servers."""

import base64
import hashlib
import json
import os
import re
from contextlib import closing
from functools import partial

import pytest
from testbed import Kvkeepd, eventually, free_port, own_host, program, sizes

from stock import tools
from stock.deployment import SETUPS, Deployment
from stock.guide import EXAMPLE, chat, printed, shell
from stock.nginx import Nginx

LANGUAGES = ["python", "node"]
PROMPT = EXAMPLE["prompt"]
FIRST_ANSWER = "75 tokens: 0 blocks loaded, 4 computed"
ONE_BLOCK = "sixteen letters."


@pytest.fixture
def plain():
    with Kvkeepd("--listen", "127.0.0.1:0", *sizes("128MiB", "256MiB")) as server:
        yield server.start()


@pytest.fixture
def secured(tmp_path):
    """The server of docs/operation/security.md, but with an engine's role and on an address of its own."""
    host = own_host()
    setup = printed("operation/security.md", "openssl req").replace("127.0.0.1", host).replace("--role admin", "")
    shell(setup.replace("kvkeep token", '"$CTL" token'), tmp_path, CTL=program("kvkeepctl"))
    flags = printed("operation/security.md", "kvkeep server").partition("0.0.0.0:7070")[2].split()
    listen = ["--listen", f"{host}:{free_port()}", "--block-listen", "off"]
    with Kvkeepd(*listen, *flags, *sizes("256MiB", "512MiB"), cwd=tmp_path) as server:
        yield server.start()


@pytest.fixture
def access(secured, tmp_path):
    return {"KVKEEP_CA": tmp_path / "ca.pem", "KVKEEP_TOKEN": (tmp_path / "ops-token").read_text().strip()}


def with_grpcurl(commands, server, folder, **variables):
    path = f"{tools.grpcurl().parent}:{os.environ['PATH']}"
    return shell(commands.replace("localhost:7070", server.address), folder, PATH=path, **variables)


def grpcurl(server, folder, method, *requests):
    (folder / "requests").write_text("".join(map(json.dumps, requests)))
    output = with_grpcurl(f"grpcurl -plaintext -d @ localhost:7070 kvkeep.v1.{method} < requests", server, folder)
    return [json.loads(reply) for reply in re.split(r"\n(?=\{)", output)]


def key_in_json(block):
    return base64.b64encode(bytes.fromhex(block["key"])).decode()


@pytest.mark.parametrize(("first", "second"), [LANGUAGES, LANGUAGES[::-1]])
def test_an_example_survives_a_crash_and_the_other_continues_its_session(first, second, secured, access, tmp_path):
    arguments = [f"ipv4:{secured.address}", "ada", "--authority", "localhost"]
    with chat(first, tmp_path, *arguments, **access) as example:
        assert example.say(PROMPT) == FIRST_ANSWER
        secured.lose_memory()
        example.send(17 * ONE_BLOCK)
        eventually(lambda: "retrying after UNAVAILABLE" in example.log(), what="gRPC's own retries are used up")
        secured.start()
        assert example.answer() == "347 tokens: 4 blocks loaded, 17 computed"
        assert example.end() == 0
    with chat(second, tmp_path, *arguments, **access) as example:
        assert example.say("Grüße") == "354 tokens: 21 blocks loaded, 1 computed"


@pytest.mark.parametrize("language", LANGUAGES)
def test_an_example_gives_up_on_a_wrong_token(language, secured, access, tmp_path):
    arguments = [secured.address, "ada", "--authority", "localhost"]
    with chat(language, tmp_path, *arguments, **access | {"KVKEEP_TOKEN": "wrong"}) as example:
        assert example.end() == 1
        assert "UNAUTHENTICATED" in example.log()
        assert "retrying after UNAUTHENTICATED" not in example.log()


@pytest.mark.parametrize("language", LANGUAGES)
def test_an_example_begins_with_less_than_a_block_on_the_unix_socket(language, plain, tmp_path):
    with chat(language, tmp_path, plain.endpoint, "ada", "--authority", "localhost") as example:
        assert example.say("Hi") == "2 tokens: 0 blocks loaded, 0 computed"
        assert example.say(ONE_BLOCK) == "18 tokens: 0 blocks loaded, 1 computed"


def test_the_examples_share_a_session_in_a_cluster_that_loses_a_node(tmp_path):
    with closing(Deployment(SETUPS["cluster"])) as cluster:
        arguments = [f"ipv4:{','.join(cluster.addresses)}", "ada", "--authority", "localhost"]
        start = partial(chat, KVKEEP_TOKEN=cluster.tokens["acme", "write"].secret)
        with start("python", tmp_path, *arguments) as python, start("node", tmp_path, *arguments) as node:
            assert python.say(PROMPT) == FIRST_ANSWER
            # Another node may briefly miss new blocks, so only the tokens are certain.
            assert node.say(ONE_BLOCK).startswith("91 tokens")
            cluster.take_down(0, "kill")
            assert python.say(ONE_BLOCK).startswith("107 tokens")
            eventually(lambda: node.say("") == "107 tokens: 6 blocks loaded, 0 computed", what="all blocks are hits")


def test_the_examples_work_through_the_printed_nginx_configuration(secured, access, tmp_path):
    with Nginx([], keepalive=True) as nginx:
        section = printed("reference/grpc.md", "grpc_pass").replace("listen 443", f"listen {nginx.address}")
        section = section.replace("10.0.0.5:7070", secured.address).replace("kvkeep.example", "localhost")
        section = section.replace("/etc/nginx/kvkeep", str(tmp_path))
        config = nginx.log_file.with_name("nginx.conf")
        config.write_text(config.read_text().partition("upstream kvkeep")[0] + section + "}")
        arguments = [nginx.start().address, "ada", "--authority", "localhost"]
        with chat("python", tmp_path, *arguments, **access) as example:
            assert example.say(PROMPT) == FIRST_ANSWER
        with chat("node", tmp_path, *arguments, **access) as example:
            assert (
                example.say(" What does it dream of?") == printed("getting-started/connectors.md", "98 tokens").strip()
            )


def test_the_python_example_stores_the_data_that_the_guide_states(plain, tmp_path):
    with chat("python", tmp_path, plain.address, "ada") as example:
        assert example.say(PROMPT) == FIRST_ANSWER
    (registered,) = grpcurl(plain, tmp_path, "Blocks/RegisterNamespace", EXAMPLE["namespace"])
    assert registered["weightsCurrent"]
    for block in EXAMPLE["blocks"]:
        request = {"handle": registered["handle"], "items": [{"key": key_in_json(block)}]}
        chunks = grpcurl(plain, tmp_path, "Blocks/Get", request)
        data = b"".join(base64.b64decode(chunk["data"]) for chunk in chunks)
        assert hashlib.sha256(data).hexdigest() == block["sha256"]
        assert chunks[0]["crc32"][0] == block["first_crc32"]


@pytest.mark.parametrize("language", LANGUAGES)
def test_an_example_notices_a_wrong_block_of_another_connector(language, plain, tmp_path):
    (registered,) = grpcurl(plain, tmp_path, "Blocks/RegisterNamespace", EXAMPLE["namespace"])
    zeros = bytes(2 << 20)
    block = {"key": key_in_json(EXAMPLE["blocks"][0]), "parts": [{"length": len(zeros)}]}
    reserve = {"handle": registered["handle"], "blocks": [block]}
    grpcurl(plain, tmp_path, "Blocks/Put", {"reserve": reserve, "data": base64.b64encode(zeros).decode()})
    with chat(language, tmp_path, plain.address, "ada") as example:
        assert "a loaded block differs" in example.say(PROMPT)


def test_the_printed_grpcurl_commands_find_the_block_and_the_session(plain, tmp_path):
    with chat("python", tmp_path, plain.address, "ada") as example:
        assert example.say(PROMPT) == FIRST_ANSWER
    (tmp_path / "namespace.json").write_text(printed("getting-started/connectors.md", '"weights_id"'))
    output = with_grpcurl(printed("getting-started/connectors.md", "grpcurl"), plain, tmp_path)
    assert '"prefixBlocks": 1' in output
    assert '"tokens": "75"' in output


def test_the_printed_grpcurl_commands_work_with_tls_and_a_token(secured, access, tmp_path):
    output = with_grpcurl(printed("reference/grpc.md", "grpcurl"), secured, tmp_path, **access)
    assert '"SERVING"' in output
    assert "rpc Put" in output
