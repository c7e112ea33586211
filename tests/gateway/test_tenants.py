"""No tenant gets a hit on what only another one has sent to llama-server."""

import subprocess

import pytest
from llama_stack import ONE_SLOT, Stack, ask, continued, opening, text
from programs import LLAMA_BUILD, Gateway, eventually, http, program
from tiny_models import write_model

SECRET = opening(text(1, 600), "Who is there?")
TEMPLATE_TOKENS = 32


# Only the newest build uses its prompt cache for a request that names a slot.
@pytest.fixture(params=sorted({LLAMA_BUILD, "newest"}))
def start(request, tmp_path):
    flags = ["--tokens-file", tmp_path / "tokens"]
    return lambda kind="plain", slots=ONE_SLOT: Stack(
        write_model(tmp_path / "model.gguf", kind), slots, flags, flags, build=request.param
    )


@pytest.fixture
def keys(tmp_path):
    command = [program("kvkeepctl"), "token", "create", "--role", "write", "--file", tmp_path / "tokens"]
    return [subprocess.check_output([*command, name], text=True).strip() for name in ("ada", "bob")]


@pytest.mark.parametrize(("kind", "has_store"), [("plain", True), ("hybrid", True), ("plain", False)])
def test_the_prompt_cache_of_the_engine_serves_no_other_tenant(start, keys, kind, has_store):
    ada, bob = keys
    # The engine swaps a slot only if it has a tenth of the prompt. These prompts are too short for states within them.
    system = text(3, 30)
    secret, other = (opening(system, text(seed, 170)) for seed in (4, 5))
    with start(kind) as stack:
        if not has_store:
            stack.server.kill()
        first = ask(stack.gateway, secret, ada)
        ask(stack.gateway, other, bob)
        guess = continued(secret, first, "?")
        answer = ask(stack.gateway, secret, bob)
        assert answer.cached_tokens < len(system) + TEMPLATE_TOKENS
        assert ask(stack.gateway, guess, bob).cached_tokens == answer.slot_tokens


def test_a_refused_prompt_fetches_nothing_of_another_tenant(start, keys):
    ada, bob = keys
    system = text(3, 300)
    secret, other = (opening(system, text(seed, 600)) for seed in (4, 5))
    with start() as stack:
        first = ask(stack.gateway, secret, ada)
        ask(stack.gateway, other, bob)
        too_long = {"model": "m", "messages": continued(secret, first, text(6, 1200))}
        assert http(f"{stack.gateway.url}/chat/completions", too_long, {"Authorization": f"Bearer {bob}"})[0] == 400
        assert ask(stack.gateway, secret, bob).cached_tokens < len(system) + TEMPLATE_TOKENS


def test_a_second_choice_leaves_no_hit_in_the_slot_of_another_tenant(start, keys):
    ada, bob = keys
    with start(slots=("--parallel", "2", "--ctx-size", "4096")) as stack:
        system = SECRET[0]["content"][:200]
        ask(stack.gateway, opening(system, "Hello?"), bob)
        ask(stack.gateway, SECRET, ada, n=2)
        assert ask(stack.gateway, SECRET, bob).cached_tokens < len(system) + TEMPLATE_TOKENS


def test_without_a_slot_folder_tenants_reuse_only_their_own_slots(start, keys, tmp_path):
    with start() as stack:
        stack.gateway.kill()
        flags = ["--tokens-file", tmp_path / "tokens"]
        verbose = {"KVKEEP_LOG": "kvkeep_gateway=debug"}
        with Gateway(stack.engine.url, stack.server.endpoint, *flags, environment=verbose) as gateway:
            assert [ask(gateway, SECRET, key).cached_tokens for key in keys] == [0, 0]
            ada, bob = keys
            secret, other = (opening(text(3, 100), text(seed, 500)) for seed in (4, 5))
            first = ask(gateway, secret, ada)
            assert ask(gateway, continued(secret, first), ada).cached_tokens == first.slot_tokens
            assert ask(gateway, other, bob).cached_tokens == 0
            assert 100 < ask(gateway, secret, bob).cached_tokens < 100 + TEMPLATE_TOKENS
            # The gateway notes the number of its own task only after the reply.
            eventually(lambda: gateway.log().count("its saves have ended") == gateway.log().count("has taken a slot"))
            ask(stack.engine, SECRET)
            assert ask(gateway, SECRET, bob).cached_tokens == 0
