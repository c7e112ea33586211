"""What the gateway of each release has stored opens whole. tests/compatibility/data/write_gateway.py writes the fixtures."""

import hashlib
import json
import shutil
import subprocess

import pytest
from llama_stack import Answer, Stack, ask
from programs import REPOSITORY, Gateway, Server, http
from scripted_engine import MODEL
from tiny_models import write_model

DATA = REPOSITORY / "tests/compatibility/data"
RELEASES = sorted({"0.3.0", *(file.parent.name for file in DATA.glob("*/conversations.tar.gz"))})
SIZES = {"dram": "64MiB", "nvme": "64MiB"}


def restart_with(server, release, name):
    """Replaces the server's data with a fixture, and returns its description."""
    server.lose_memory()
    shutil.rmtree(server.data)
    subprocess.run(["tar", "-xzf", DATA / release / f"{name}.tar.gz", "-C", server.folder], check=True)
    server.start()
    return json.loads((server.folder / "expected.json").read_text())


def without_additions(value, released):
    if isinstance(value, dict) and isinstance(released, dict):
        return {name: without_additions(value[name], released[name]) for name in value.keys() & released.keys()}
    if isinstance(value, list) and isinstance(released, list) and len(value) == len(released):
        return list(map(without_additions, value, released))
    return value


@pytest.mark.parametrize("release", RELEASES)
def test_conversations_and_responses_read_the_same_and_continue(engine, release):
    with Server(**SIZES) as server:
        expected = restart_with(server, release, "conversations")
        with Gateway(engine.url, server.endpoint) as gateway, gateway.client() as client:
            for path, (released_status, released) in expected["replies"].items():
                status, reply = http(f"{gateway.url}/{path}")
                assert status == released_status, path
                assert status == 404 or without_additions(reply, released) == released, path
            for fields, messages in expected["prompts"]:
                response = client.responses.create(model=MODEL, **fields)
                assert engine.requests[-1]["messages"] == messages
                assert client.responses.retrieve(response.id).output_text == "re: Go on."


@pytest.mark.parametrize("kind", ["plain", "hybrid"])
@pytest.mark.parametrize("release", RELEASES)
def test_llama_continues_from_the_stored_blocks(tmp_path, release, kind):
    model = write_model(tmp_path / f"{kind}.gguf", kind)
    # Blocks belong to the build that computed them. The processor may be another one, which rounds differently.
    with Stack(model, gateway_flags=["--probe-tolerance", "0.05"], build="oldest", **SIZES) as stack:
        stack.gateway.kill()
        expected = restart_with(stack.server, release, f"llama-{kind}")
        assert hashlib.sha256(model.read_bytes()).hexdigest() == expected["weights"], "tiny_models.py has changed"
        stack.gateway.start()
        answer, released = ask(stack.gateway, expected["messages"]), Answer(*expected["answer"])
        assert answer.cached_tokens == released.cached_tokens
        answer.assert_computed_like(released)
        assert (stack.stop_gateway(), list(stack.namespaces())) == ([], [kind])
