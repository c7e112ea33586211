"""What the gateway of each release has stored opens whole. tests/compatibility/data/write_gateway.py writes the fixtures."""

import contextlib
import hashlib
import json
import shutil
import subprocess

import pytest
from llama_stack import ONE_SLOT, Answer, Stack, ask
from programs import REPOSITORY, Gateway, Server, http
from scripted_engine import MODEL
from tiny_models import write_model

DATA = REPOSITORY / "tests/compatibility/data"
RELEASES = sorted({"0.3.0", *(file.parent.name for file in DATA.glob("*/conversations.tar.gz"))})
SIZES = {"dram": "64MiB", "nvme": "64MiB"}
# The kind of model, the build and its flags.
LLAMA_FIXTURES = {
    "plain": ("plain", "oldest"),
    "hybrid": ("hybrid", "oldest"),
    "window": ("window", "oldest"),
    "newest-hybrid": ("hybrid", "newest"),
    "newest-window": ("window", "newest"),
    "newest-swa-full": ("window", "newest", "--swa-full"),
}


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


@contextlib.contextmanager
def continuing(folder, release, name, flags):
    """Yields the stack, its answer after a fixture, and that of the engine from its own cache."""
    kind, build, *_ = LLAMA_FIXTURES[name]
    model = write_model(folder / f"{name}.gguf", kind)
    # Blocks belong to the build that computed them. The processor may be another one, which rounds differently.
    with Stack(model, (*ONE_SLOT, *flags), ["--probe-tolerance", "0.05"], build=build, **SIZES) as stack:
        stack.gateway.kill()
        expected = restart_with(stack.server, release, f"llama-{name}")
        assert hashlib.sha256(model.read_bytes()).hexdigest() == expected["weights"], "tiny_models.py has changed"
        stack.gateway.start()
        answer, released = ask(stack.gateway, expected["messages"]), Answer(*expected["answer"])
        answer.assert_computed_like(released)
        yield stack, answer, released


@pytest.mark.parametrize("name", [name for name in LLAMA_FIXTURES if "swa-full" not in name])
@pytest.mark.parametrize("release", RELEASES)
def test_llama_continues_from_the_stored_blocks(tmp_path, release, name):
    with continuing(tmp_path, release, name, ()) as (stack, answer, released):
        assert answer.cached_tokens == released.cached_tokens
        assert (stack.stop_gateway(), list(stack.namespaces())) == ([], [name])


@pytest.mark.parametrize("flags", [(), ("--swa-full",)])
def test_windows_that_may_be_spoiled_are_explained_misses(tmp_path, flags):
    with continuing(tmp_path, "0.3.0", "newest-swa-full", flags) as (stack, answer, _):
        [warning] = stack.stop_gateway()
        assert (answer.cached_tokens, "wrong results of this build with --swa-full" in warning) == (0, True)
