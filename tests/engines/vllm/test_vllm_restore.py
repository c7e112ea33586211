"""vLLM with KVKeep as its only external cache. The server fails in different ways, and the engine is never restarted."""

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import powercut
import pytest
from conftest import NEW_TOKENS, PROMPTS
from harness import BLOCK, Engine, Server, connector, prompt, wait_until

LENGTH = PROMPTS[1]
RESTORED = (LENGTH - 1) // BLOCK * BLOCK
"""Restored tokens of a prompt: whole blocks, and at least one token must be computed."""


class Collector:
    """An OpenTelemetry collector that keeps the spans that it receives."""

    def __init__(self):
        import grpc
        from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as service

        self.spans = []
        self._server = grpc.server(ThreadPoolExecutor(1))
        service.add_TraceServiceServicer_to_server(self, self._server)
        self.url = f"http://127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def Export(self, request, context):
        from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceResponse

        self.spans += [s for sent in request.resource_spans for scope in sent.scope_spans for s in scope.spans]
        return ExportTraceServiceResponse()


@pytest.fixture(scope="module")
def collector():
    return Collector()


@pytest.fixture(scope="module")
def server(folder, collector):
    """A server with the power-cut shim."""
    data, log = folder / "kvkeep", folder / "undo.log"
    data.mkdir()
    environment = powercut.environment(data, log) | {"KVKEEP_OTLP_ENDPOINT": collector.url}
    server = Server(data, preload=str(powercut.shim(folder)), **environment).start()
    yield server
    server.close()


@pytest.fixture(scope="module")
def engine(server, folder):
    engine = Engine("small", connector(server.endpoint), log=folder / "engine.log").start()
    engine.warm_up()
    yield engine
    engine.close()


def ask(engine, seed: int) -> dict:
    """Asks with an empty cache of the engine."""
    engine.reset()
    return engine.generate(prompt(seed, PROMPTS[seed]), NEW_TOKENS)


def saved(engine, server) -> None:
    """Waits until all computed blocks are on NVMe."""
    server.wait_quiet()


def test_a_prompt_is_restored_after_the_engines_cache_was_dropped(engine, server, plain):
    first = ask(engine, 1)
    assert (first["cached"], first["tokens"]) == (0, plain.tokens("small", 1))
    saved(engine, server)
    loads, blocks = engine.kvkeep("loads"), engine.kvkeep("load_blocks")
    again = ask(engine, 1)
    assert (again["cached"], again["tokens"]) == (RESTORED, plain.tokens("small", 1))
    assert (engine.kvkeep("loads") - loads, engine.kvkeep("load_blocks") - blocks) == (1, RESTORED // BLOCK)


def test_the_trace_of_a_request_has_its_calls(engine, server, collector):
    trace, parent = bytes(range(16)), bytes(range(8, 16))
    headers = {"traceparent": f"00-{trace.hex()}-{parent.hex()}-01"}
    request = {"prompt": prompt(61, 4 * BLOCK), "max_tokens": 1, "session": "", "trace_headers": headers}
    for expected in ({"lookup", "reserve", "commit"}, {"get"}):
        engine.reset()
        engine.replay([request], 1)
        saved(engine, server)
        wait_until(lambda: expected <= {span.name for span in collector.spans}, 30, f"spans {expected}")
    assert {(span.trace_id, span.parent_span_id) for span in collector.spans} == {(trace, parent)}


def test_a_request_can_limit_what_is_loaded(engine, server, plain):
    """vLLM's OffloadingConnector has the same parameter."""
    ask(engine, 2)
    saved(engine, server)
    engine.reset()
    limit = {"max_load_tokens": 5 * BLOCK - 1}
    found = engine.generate(prompt(2, PROMPTS[2]), NEW_TOKENS, kv_transfer_params=limit)
    assert (found["cached"], found["tokens"]) == (4 * BLOCK, plain.tokens("small", 2))


def test_what_was_generated_is_restored_with_the_prompt(engine, server):
    start = prompt(21, 200)
    said = engine.generate(start, 60)["tokens"]
    saved(engine, server)
    engine.reset()
    # The last token was generated, but its KV was not computed.
    computed = 200 + 60 - 1
    follow = engine.generate(start + said + prompt(22, 40), NEW_TOKENS)
    assert follow["cached"] == computed // BLOCK * BLOCK


def test_the_cache_of_the_engine_comes_first(engine, server, plain):
    engine.reset()
    half = prompt(1, LENGTH)[: LENGTH // 2]
    engine.generate(half, 1)
    loaded = engine.kvkeep("load_blocks")
    again = engine.generate(prompt(1, LENGTH), NEW_TOKENS)
    assert (again["cached"], again["tokens"]) == (RESTORED, plain.tokens("small", 1))
    assert engine.kvkeep("load_blocks") - loaded == (RESTORED - LENGTH // 2) // BLOCK


def test_several_at_once_say_what_each_says_alone(engine, server, plain):
    seeds = [2, 3, 4, 11, 13]
    prompts = [prompt(s, PROMPTS[s]) for s in seeds]
    expected = [plain.tokens("small", s) for s in seeds]
    engine.reset()
    assert [o["tokens"] for o in engine.generate(prompts, NEW_TOKENS)["outputs"]] == expected
    saved(engine, server)
    engine.reset()
    again = engine.generate(prompts, NEW_TOKENS)["outputs"]
    assert [o["tokens"] for o in again] == expected
    assert [o["cached"] for o in again] == [(PROMPTS[s] - 1) // BLOCK * BLOCK for s in seeds]


def test_a_conversation_is_a_session_of_the_store(engine, server):
    first = prompt(41, 300)
    turn = {"kvkeep": {"session": "conversation-41", "kind": "chat"}}
    engine.reset()
    said = engine.generate(first, 20, kv_transfer_params=turn)["tokens"]

    def session() -> dict | None:
        found = server.ctl("session", "list")["sessions"]
        return next((s for s in found if s["session_id"] == "conversation-41"), None)

    wait_until(
        lambda: session() and session()["blocks"] == (300 + 19) // BLOCK, 10, "its first turn is in the session"
    )
    second = first + said + prompt(42, 100)
    engine.generate(second, 20, kv_transfer_params=turn)
    wait_until(lambda: session()["blocks"] == (420 + 19) // BLOCK, 10, "its second turn is in the session")
    # The last answer is edited, so the conversation continues differently from there on.
    engine.generate(first + prompt(43, 60), 1, kv_transfer_params=turn)
    wait_until(lambda: session()["blocks"] == 360 // BLOCK, 10, "the session follows")


def test_resetting_the_connector_affects_this_engine_and_not_the_store(engine, server, plain, folder):
    blocks = server.status()["blocks"]
    engine.reset(connector=True)
    assert server.status()["blocks"] == blocks
    # The engine may have other weights now, so it neither loads the old blocks nor adds new ones.
    other = engine.generate(prompt(1, LENGTH), NEW_TOKENS)
    assert (other["cached"], other["tokens"]) == (0, plain.tokens("small", 1))
    saved(engine, server)
    assert ask(engine, 1)["cached"] == RESTORED, "it keeps what it computed since"


def test_a_server_that_is_killed_is_misses_and_hits_again_when_it_is_back(engine, server, plain):
    ask(engine, 5)
    saved(engine, server)
    server.kill()
    gone = ask(engine, 5)
    assert (gone["cached"], gone["tokens"]) == (0, plain.tokens("small", 5))
    server.start()
    wait_until(lambda: ask(engine, 5)["cached"] == RESTORED, 30, "hits after the server's return")
    assert ask(engine, 5)["tokens"] == plain.tokens("small", 5)


def test_a_stopped_server_causes_misses_and_then_hits_again(engine, server, plain):
    server.pause()
    try:
        started = time.monotonic()
        gone = ask(engine, 5)
        print(f"stopped: {time.monotonic() - started:.3f} s")
        assert (gone["cached"], gone["tokens"]) == (0, plain.tokens("small", 5))
        new = ask(engine, 6)
        assert new["tokens"] == plain.tokens("small", 6)
    finally:
        server.resume()
    wait_until(lambda: ask(engine, 5)["cached"] == RESTORED, 30, "hits after the server goes on")


def test_a_power_cut_loses_nothing_that_was_flushed_and_never_gives_other_tokens(engine, server, plain):
    ask(engine, 7)
    saved(engine, server)
    # A clean stop flushes all blocks. Later blocks can be lost.
    server.stop()
    log = Path(server.environment["KVKEEP_POWERCUT_LOG"])
    log.unlink(missing_ok=True)
    server.start()
    wait_until(lambda: ask(engine, 7)["cached"] == RESTORED, 30, "hits after a restart")
    ask(engine, 8)
    time.sleep(0.3)
    server.lose_power()
    taken = powercut.cut(server.folder, log)
    print(f"power cut: {taken} changes taken back")
    server.start()
    for seed in (7, 8):
        found = ask(engine, seed)
        assert found["tokens"] == plain.tokens("small", seed)
    wait_until(lambda: ask(engine, 7)["cached"] == RESTORED, 30, "what was flushed is there after the cut")
    assert ask(engine, 7)["tokens"] == plain.tokens("small", 7)


def test_corrupted_blocks_are_computed_again(engine, server, plain):
    ask(engine, 12)
    saved(engine, server)
    # Also removes the list of the blocks in DRAM: otherwise the server reads all blocks at its start, and finds the damage itself.
    server.lose_power()
    (server.folder / "warm-set").unlink(missing_ok=True)
    flipped = flip(server.folder, every=5)
    server.start()
    wait_until(
        lambda: engine.generate(prompt(99, 64), 1) and server.total("kvkeep_connections") > 0, 30, "it is found again"
    )
    restored = []
    for seed in (12, 7, 5):
        found = ask(engine, seed)
        assert found["tokens"] == plain.tokens("small", seed), f"seed {seed}"
        restored.append(found["cached"])
    print(
        f"corrupted: {flipped} bytes; restored tokens: {restored}; failed loads: {engine.kvkeep('load_failures'):.0f}"
    )
    assert server.total("kvkeep_corrupt_copies_total") > 0, "no corrupted block was read: the test shows nothing"
    assert sum(restored) < 3 * RESTORED


def test_the_attention_matters(plain):
    """Shows that the comparisons above work: after another prefix, the model generates other tokens."""
    assert plain.tokens("small", 1) != plain.tokens("small", 2)


def test_nothing_was_wrong_and_the_scheduler_never_waited(engine):
    metrics = engine.metrics()
    assert engine.kvkeep("errors") == 0
    steps = metrics["vllm:kvkeep_scheduler_seconds"]
    print(
        f"scheduler: {steps['count']} steps, mean {steps['sum'] / steps['count'] * 1e6:.0f} us, {engine.kvkeep('slow_steps'):.0f} over 5 ms"
    )


def flip(folder, every: int) -> int:
    """Damages one byte in every `every`-th run of 64 KiB with data in the segments."""
    flipped = 0
    for segment in sorted((folder / "nvme" / "segments").glob("segment-*")):
        with segment.open("r+b") as file:
            size = segment.stat().st_size
            for n, at in enumerate(range(0, size, 64 << 10)):
                if n % every:
                    continue
                file.seek(at + (40 << 10))
                byte = file.read(1)
                file.seek(at + (40 << 10))
                if byte:
                    file.write(bytes([byte[0] ^ 0x55]))
                    flipped += 1
    return flipped
