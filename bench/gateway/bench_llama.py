"""Measures the persistent cache of llama-server, with SmolLM2-135M-Instruct and its default f16 KV cache.

    PROFILE=release ops/dev/run --script bench/gateway/bench_llama.py [restart] [system] [miss] [disk] [--rounds N] [--threads N]

restart  the first token of a conversation with 4,096 tokens of history, after all programs and their memory are gone
system   the share of a known system prompt that a new conversation loads after a restart
miss     the time that the gateway adds to a request that finds nothing. It uses a tiny model, whose own time varies less
disk     the space of 20 conversations with one system prompt, against their slot files
"""

import argparse
import http.client
import json
import os
import re
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import programs
from llama_stack import Stack, ask, opening, text
from programs import llama
from tiny_models import write_model

HISTORY_TOKENS = 4096
SYSTEM_TOKENS = 1024
ENGINE_FLAGS = ("--parallel", "1", "--ctx-size", "5120", "--cache-ram", "0")
QUESTION = "And the first room?"
CONNECTED = "the KV cache is in namespace"


def real_stack(options: argparse.Namespace, *gateway_flags: str) -> Stack:
    flags = (*ENGINE_FLAGS, "--threads", options.threads)
    return Stack(llama("model"), flags, gateway_flags, dram="512MiB", nvme="2GiB")


def prose(engine: programs.LlamaServer, tokens: int) -> str:
    rooms = " ".join(f"Room {n} has {n * 7 % 23} chairs, and its door faces the garden." for n in range(tokens // 8))
    ids = programs.http(f"{engine.url}/tokenize", {"content": rooms})[1]["tokens"]
    return str(programs.http(f"{engine.url}/detokenize", {"tokens": ids[:tokens]})[1]["content"])


def post(url: str, body: object, until: bytes = b"") -> tuple[float, list[str]]:
    """Returns the milliseconds until the first line with `until`, and the whole reply."""
    address = urlsplit(url)
    data = json.dumps(body).encode()
    connection = http.client.HTTPConnection(address.netloc)
    began = time.perf_counter()
    connection.request("POST", address.path, data, {"Content-Type": "application/json"})
    reply = connection.getresponse()
    lines = []
    elapsed = None
    for line in reply:
        if elapsed is None and until in line:
            elapsed = 1e3 * (time.perf_counter() - began)
        lines.append(line.decode())
    connection.close()
    assert reply.status == 200 and elapsed, lines
    return elapsed, lines


def last_event(lines: list[str]) -> Any:
    return json.loads([line for line in lines if line.startswith("data: {")][-1].removeprefix("data: "))


def spread(values: list[float]) -> str:
    return f"{statistics.median(values):.0f} ms ({min(values):.0f} to {max(values):.0f})"


def lose_everything(stack: Stack) -> None:
    stack.gateway.kill()
    stack.engine.kill()
    stack.server.lose_memory()
    stack.server.start()
    stack.engine.start()
    stack.gateway.start()


def saved_slot(stack: Stack) -> Path:
    assert programs.http(f"{stack.engine.url}/slots/0?action=save", {"filename": "copy"})[0] == 200
    return Path(stack.engine.slot_dir, "copy")


def read_time(data: bytes, folder: Path) -> float:
    """Returns the milliseconds in which a program reads these bytes from the disk."""
    with open(folder / "bytes", "w+b", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        file.seek(0)
        buffer = bytearray(8 << 20)
        began = time.perf_counter()
        while file.readinto(buffer):
            pass
        return 1e3 * (time.perf_counter() - began)


def restart(options: argparse.Namespace) -> None:
    def respond(words: str, **fields: object) -> tuple[float, Any]:
        body = {"model": "m", "input": words, "temperature": 0, "max_output_tokens": 16, "stream": True} | fields
        elapsed, lines = post(f"{stack.gateway.url}/responses", body, b"response.output_text.delta")
        return elapsed, last_event(lines)["response"]

    def continue_conversation() -> tuple[float, str]:
        elapsed, response = respond(QUESTION, previous_response_id=first["id"])
        cached = response["usage"]["input_tokens_details"]["cached_tokens"]
        assert cached == first["usage"]["total_tokens"] - 1, response["usage"]
        return elapsed, response["output"][0]["content"][0]["text"]

    # Each round needs a store that has not seen the question, so all begin with a copy of the same one.
    with real_stack(options, "--durable") as stack:
        stack.wait_for_log(CONNECTED)
        history = prose(stack.engine, HISTORY_TOKENS - 45)
        computed, first = respond(history)
        stack.stop_gateway()
        state = saved_slot(stack).read_bytes()
        data = stack.server.folder / "data"
        copy = stack.server.folder / "copy"
        stack.server.stop()
        subprocess.run(["cp", "-a", "--sparse=always", data, copy], check=True)
        stack.server.start()
        answer = {"role": "assistant", "content": first["output"][0]["content"][0]["text"]}
        messages = [{"role": "user", "content": history}, answer, {"role": "user", "content": QUESTION}]
        body = {"messages": messages, "temperature": 0, "max_tokens": 16, "stream": True}
        times: dict[str, list[float]] = {"own": [], "read": [], "ready": [], "at once": [], "besides": []}
        for _ in range(options.rounds):
            programs.http(f"{stack.engine.url}/slots/0?action=restore", {"filename": "copy"})
            elapsed, lines = post(f"{stack.engine.url}/v1/chat/completions", body, b'"content":"')
            timings = last_event(lines)["timings"]
            assert timings["cache_n"] == first["usage"]["total_tokens"] - 1, timings
            deltas = [json.loads(line[6:])["choices"][0]["delta"] for line in lines if line.startswith("data: {")]
            times["own"].append(elapsed)
            times["read"].append(read_time(state, stack.server.folder))
            for moment in ("ready", "at once"):
                stack.server.kill()
                shutil.rmtree(data)
                subprocess.run(["cp", "-a", "--sparse=always", copy, data], check=True)
                os.sync()
                lose_everything(stack)
                if moment == "ready":
                    stack.wait_for_log(CONNECTED)
                elapsed, said = continue_conversation()
                assert said == "".join(delta.get("content") or "" for delta in deltas)
                times[moment].append(elapsed)
                if moment == "ready":
                    computing = re.findall(r"prompt eval time = *([\d.]+) ms", stack.engine.log())[-1]
                    times["besides"].append(elapsed - float(computing))
                stack.gateway.kill()
            print("round:", {name: round(values[-1]) for name, values in times.items()}, flush=True)
    own, read, ready = (statistics.median(times[name]) for name in ("own", "read", "ready"))
    print(f"first token with {timings['cache_n']} tokens of history and {timings['prompt_n']} new ones")
    print(f"  computed                          {computed:.0f} ms")
    print(f"  from the engine's own cache       {spread(times['own'])}")
    print(f"  reading {len(state) / 1e6:.0f} MB from the disk       {spread(times['read'])}")
    print(f"  1.2 times the own cache, and that {1.2 * own + read:.0f} ms")
    print(
        f"  after a restart of everything     {spread(times['ready'])}, {computed / ready:.0f} times as fast as computed"
    )
    print(f"  of which the engine did not compute {spread(times['besides'])}")
    print(f"  sent before the probe has ended   {spread(times['at once'])}")


def system(options: argparse.Namespace) -> None:
    with real_stack(options) as stack:
        prompt = prose(stack.engine, SYSTEM_TOKENS)
        began = time.perf_counter()
        ask(stack.gateway, opening(prompt, "How many chairs are in room 3?"), max_tokens=1)
        computed = time.perf_counter() - began
        stack.stop_gateway()
        stack.server.stop()
        lose_everything(stack)
        stack.wait_for_log(CONNECTED)
        began = time.perf_counter()
        answer = ask(stack.gateway, opening(prompt, QUESTION), max_tokens=1)
        loaded = time.perf_counter() - began
        template = {"messages": opening(prompt, "")[:1], "add_generation_prompt": False}
        rendered = programs.http(f"{stack.engine.url}/apply-template", template)[1]["prompt"]
        tokens = len(programs.http(f"{stack.engine.url}/tokenize", {"content": rendered})[1]["tokens"])
    print(f"a new conversation loads {answer.cached_tokens} of the {tokens} tokens of a known system message", end=" ")
    print(
        f"({answer.cached_tokens / tokens:.1%}), and its first token takes {loaded:.2f} s instead of {computed:.2f} s"
    )


def miss(options: argparse.Namespace) -> None:
    """The engine reports how long it has computed, which is subtracted, because it varies by more than the gateway adds."""

    def overhead(url: str, seed: int) -> float:
        body = {"model": "m", "messages": opening(text(seed, 1000), "Why?"), "max_tokens": 1}
        elapsed, lines = post(f"{url}/chat/completions", body)
        timings = json.loads("".join(lines))["timings"]
        assert timings["cache_n"] < 32
        return elapsed - float(timings["prompt_ms"])

    def tokenization(seed: int) -> float:
        templating, lines = post(f"{stack.engine.url}/apply-template", {"messages": opening(text(seed, 1000), "Why?")})
        return templating + post(f"{stack.engine.url}/tokenize", {"content": json.loads(lines[0])["prompt"]})[0]

    with tempfile.TemporaryDirectory() as folder, Stack(write_model(Path(folder, "tiny.gguf")), ENGINE_FLAGS) as stack:
        # After a request to its own engine, the gateway would have to read the slot.
        other = stack.enter_context(programs.LlamaServer(*ENGINE_FLAGS, model=stack.engine.model))
        stack.wait_for_log(CONNECTED)
        times: dict[str, list[float]] = {"alone": [], "tokenization": [], "gateway": [], "next": []}
        for seed in range(0, 60 * options.rounds, 3):
            times["alone"].append(overhead(f"{other.url}/v1", seed))
            time.sleep(0.02)
            times["tokenization"].append(tokenization(seed))
            time.sleep(0.02)
            times["gateway"].append(overhead(stack.gateway.url, seed + 1))
            times["next"].append(overhead(stack.gateway.url, seed + 2))
            time.sleep(0.05)
    alone, tokens, gateway, following = map(statistics.median, times.values())
    print(f"a prompt of 1,000 tokens that finds nothing, without computing (medians of {len(times['alone'])})")
    print(f"  engine alone {alone:.2f} ms, through the gateway {gateway:.2f} ms, tokenization {tokens:.2f} ms")
    print(f"  added beyond the tokenization: {gateway - alone - tokens:.2f} ms")
    print(f"  the same, while the slot's former request is saved: {following - alone - tokens:.2f} ms")


def disk(options: argparse.Namespace) -> None:
    def stored() -> int:
        listed = stack.server.ctl("namespace", "list")["namespaces"]
        return sum(each["nvme_bytes"] for each in listed)

    with real_stack(options, "--durable") as stack, stack.gateway.client() as client:
        prompt = prose(stack.engine, SYSTEM_TOKENS)
        files = 0
        tokens = 0
        for n in range(20):
            conversation = client.conversations.create().id
            for words in (f"Room {n} interests me. How many chairs does it have?", "And where does its door face?"):
                fields = {"model": "m", "instructions": prompt, "temperature": 0, "max_output_tokens": 24}
                usage = client.responses.create(conversation=conversation, input=words, **fields).usage
            files = files + saved_slot(stack).stat().st_size
            tokens = tokens + usage.total_tokens
        stack.stop_gateway()
        stack.server.stop()
        stack.server.start()
        space = stored()
    print(f"20 conversations of two turns and {tokens // 20} tokens, with a system prompt of {SYSTEM_TOKENS}")
    print(f"  slot files {files / 1e6:.0f} MB, KVKeep {space / 1e6:.1f} MB with the messages: {space / files:.1%}")


if __name__ == "__main__":
    measurements = {each.__name__: each for each in (restart, system, miss, disk)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(measurements), metavar="NAME")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--threads", type=int, default=1)
    arguments = parser.parse_args()
    for name in arguments.names:
        measurements[name](arguments)
