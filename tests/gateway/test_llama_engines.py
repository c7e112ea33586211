"""Engines that sleep, have a draft model, or route to several models."""

import pytest
from llama_stack import ONE_SLOT, PATIENT, Stack, ask, continued, opening, text
from programs import Gateway, LlamaServer, Server, eventually, http
from tiny_models import write_adapter, write_model

pytestmark = pytest.mark.llama

QUESTION = opening(text(1, 700), "Who is there?")


class Router(LlamaServer):
    """`model` is a folder of models."""

    def command(self):
        return ["--models-dir" if word == "-m" else word for word in super().command()]

    def loaded(self):
        return [each["id"] for each in http(f"{self.url}/models")[1]["data"] if each["status"]["value"] != "unloaded"]


@pytest.mark.parametrize("flags", [(), ("--no-slots",)])
def test_a_slot_that_was_emptied_is_restored(tmp_path, flags):
    with Stack(write_model(tmp_path / "model.gguf"), (*ONE_SLOT, *flags)) as stack:
        first = ask(stack.gateway, QUESTION)
        eventually(lambda: stack.namespaces().get("model", 0) > first.slot_tokens // 32)
        assert http(f"{stack.engine.url}/slots/0?action=erase", {})[0] == 200
        assert ask(stack.gateway, continued(QUESTION, first)).cached_tokens == first.slot_tokens


@pytest.mark.parametrize("has_cache", [True, False])
def test_the_engine_sleeps_until_a_conversation_returns(tmp_path, has_cache):
    def is_asleep():
        return http(f"{stack.engine.url}/props")[1]["is_sleeping"]

    flags = (
        *ONE_SLOT,
        "--sleep-idle-seconds",
        "4",
        *([] if has_cache else ["--lora", write_adapter(tmp_path / "lora")]),
    )
    with Stack(write_model(tmp_path / "model.gguf"), flags) as stack:
        first = ask(stack.gateway, QUESTION)
        eventually(is_asleep)
        wakings = stack.engine.log().count("exiting sleeping state")
        idle = stack.add_gateway()
        stack.namespaces()
        assert (idle.stop(), is_asleep(), stack.engine.log().count("exiting sleeping state")) == (0, True, wakings)
        assert ask(stack.gateway, continued(QUESTION, first)).cached_tokens == first.slot_tokens * has_cache


@pytest.mark.parametrize("flags", [("--spec-type", "draft-simple"), ("--no-slots",)], ids=["reported", "unreported"])
def test_conversations_take_turns_in_an_engine_with_a_draft_model(tmp_path, flags):
    def take_turns(program):
        first = ask(program, QUESTION)
        ask(program, opening(text(2, 300), "Why?"))
        return ask(program, continued(QUESTION, first))[:3]

    model = write_model(tmp_path / "model.gguf")
    flags = (*ONE_SLOT, "--spec-draft-model", model, *flags)
    with LlamaServer(*flags, model=model) as alone, Stack(model, flags) as stack:
        expected = take_turns(alone)
        assert take_turns(stack.gateway) == expected
        stack.restart_engine()
        ask(stack.gateway, opening(text(3, 100), "How?"))
        assert take_turns(stack.gateway)[:2] == expected[:2]
        assert ("has a draft model" in stack.gateway.log()) == ("--spec-type" in flags)


def test_each_model_of_a_router_keeps_its_cache_through_swaps(tmp_path):
    kinds = {"one": "plain", "same shape": "plain", "other": "hybrid"}
    for seed, (name, kind) in enumerate(kinds.items()):
        write_model(tmp_path / f"{name}.gguf", kind, seed)
    # The package of the newest build has no router.
    with (
        Server() as server,
        Router(*ONE_SLOT, "--models-max", "1", model=tmp_path, build="oldest") as router,
        Gateway(router.url, server.endpoint, "--slot-dir", router.slot_dir, *PATIENT) as gateway,
    ):
        assert http(f"{gateway.url}/chat/completions", {"model": "absent", "messages": QUESTION})[0] == 400
        assert router.loaded() == []
        firsts = {name: ask(gateway, QUESTION, model=name) for name in kinds}
        assert {first.cached_tokens for first in firsts.values()} == {0}
        for name, first in firsts.items():
            answer = ask(gateway, continued(QUESTION, first), model=name)
            assert (answer.cached_tokens, router.loaded()) == (first.slot_tokens, [name])
            answer.assert_computed_like(ask(router, continued(QUESTION, first), model=name, cache_prompt=False))
