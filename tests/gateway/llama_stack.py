"""llama-server behind a gateway with `--slot-dir`, and chats that can be compared with those of the engine alone."""

import contextlib
import random
import string
from typing import NamedTuple

import pytest
from programs import DIRECT, LLAMA_BUILD, Gateway, LlamaServer, Server, eventually, http

ONE_SLOT = ("--parallel", "1", "--ctx-size", "2048")
ANSWER_TOKENS = 12
# A busy machine must not cost a hit.
PATIENT = ("--lookup-timeout", "20s")


class Answer(NamedTuple):
    text: str
    prompt_tokens: int
    cached_tokens: int
    logprobs: list[float]

    @property
    def slot_tokens(self):
        """The last token of an answer never enters the KV cache."""
        return self.prompt_tokens + len(self.logprobs) - 1

    def assert_continues_like(self, expected):
        assert self[:3] == expected[:3], (self, expected)
        self.assert_computed_like(expected)

    def assert_computed_like(self, expected):
        """Other batches round differently, whereas a wrong KV cache moves these values by tenths."""
        assert self.logprobs[0] == pytest.approx(expected.logprobs[0], abs=0.04), (self, expected)
        if self.text == expected.text:
            assert self.logprobs == pytest.approx(expected.logprobs, abs=0.04), (self, expected)


def text(seed, length):
    return "".join(random.Random(seed).choices(string.ascii_lowercase + " ", k=length - 1)) + "."


def opening(system, question):
    return [{"role": "system", "content": system}, {"role": "user", "content": question}]


def continued(messages, answer, question="And then?"):
    return [*messages, {"role": "assistant", "content": answer.text}, {"role": "user", "content": question}]


def ask(program, messages, key="none", **fields):
    """Asks a gateway or an engine."""
    body = {"model": "m", "messages": messages, "temperature": 0, "max_tokens": ANSWER_TOKENS, "logprobs": True}
    url = f"{program.url.removesuffix('/v1')}/v1/chat/completions"
    status, reply = http(url, body | {"top_logprobs": 1} | fields, {"Authorization": f"Bearer {key}"})
    assert status == 200, reply
    choice = reply["choices"][0]
    logprobs = [token["logprob"] for token in choice["logprobs"]["content"]]
    return Answer(choice["message"]["content"], reply["usage"]["prompt_tokens"], reply["timings"]["cache_n"], logprobs)


def computed_by(engine):
    """Counts the prompt tokens that an engine with `--metrics` has computed since its start."""
    with DIRECT.open(f"{engine.url}/metrics") as reply:
        return next(int(line.split()[1]) for line in reply if line.startswith(b"llamacpp:prompt_tokens_total"))


class Stack(contextlib.ExitStack):
    patience = ()

    def __init__(self, model, engine_flags=ONE_SLOT, gateway_flags=(), server_flags=(), build=LLAMA_BUILD, **sizes):
        super().__init__()
        with contextlib.ExitStack() as started:
            self.server = started.enter_context(Server(*server_flags, **sizes))
            self.engine = started.enter_context(LlamaServer(*engine_flags, model=model, build=build))
            self.push(started.pop_all())
        try:
            self.gateway = self.add_gateway(*gateway_flags)
        except BaseException:
            self.close()
            raise

    def add_gateway(self, *flags, endpoint=None):
        flags = flags if "--slot-dir" in flags else ("--slot-dir", self.engine.slot_dir, *flags)
        flags = flags if "--lookup-timeout" in flags else (*flags, *self.patience)
        environment = {"XDG_CACHE_HOME": str(self.server.folder / "cache")}
        gateway = Gateway(self.engine.url, endpoint or self.server.endpoint, *flags, environment=environment)
        return self.enter_context(gateway)

    def stop_gateway(self):
        """Stops the gateway, which saves everything first. Returns its warnings."""
        assert self.gateway.stop() == 0
        return [line for line in self.gateway.log().splitlines() if "WARN" in line]

    def restart_engine(self, *flags, model=None):
        """Leaves nothing but what KVKeep has."""
        self.stop_gateway()
        self.engine.flags = list(flags or self.engine.flags)
        self.engine.model = model or self.engine.model
        self.engine.restart()
        self.gateway.start()

    def wait_for_log(self, words, times=1):
        eventually(lambda: self.gateway.log().count(words) >= times)

    def namespaces(self):
        """Returns the number of blocks in each namespace with a KV cache."""
        listed = self.server.ctl("namespace", "list")["namespaces"]
        return {each["name"]: each["blocks"] for each in listed if each["layout"]["memory_layout"] == "llama.cpp-1"}

    def slot_files(self):
        return list(self.engine.slot_dir.glob("*.slot"))
