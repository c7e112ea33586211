"""Prefill and decode on different engines, which share a server."""

import json
import os
import subprocess
import sys
import time
import urllib.request

import architectures
import pytest
from changes import in_vllm
from changes.in_vllm import ask, counters, settle
from harness import BLOCK, MODELS, Server, connector, free_port, prompt, wait_until
from quick_engine import ENVIRONMENT, QuickEngine
from sources import source_of

LENGTH = 1500


def generate(llm, seed, transfer, tokens):
    params = in_vllm.params(tokens, extra_args={"kv_transfer_params": transfer})
    (out,) = llm.generate([{"prompt_token_ids": prompt(seed, LENGTH)}], params, use_tqdm=False)
    return out.num_cached_tokens, list(out.outputs[0].token_ids), out.kv_transfer_params


def prefill(llm, seed):
    return generate(llm, seed, {"do_remote_decode": True}, 1)[2]


def decode(llm, seed, handover):
    return generate(llm, seed, handover, in_vllm.NEW_TOKENS)[:2]


@pytest.mark.parametrize("architecture", ["llama", "gated delta"])
def test_the_decode_engine_waits_for_blocks_that_arrive_late(folder, server, architecture):
    settings = {"model": architectures.model(architecture, folder), "dtype": "bfloat16"}
    transfer = connector(server.endpoint, namespace=architecture, handover_seconds=60)
    with (
        QuickEngine(folder / "prefill.log", transfer, **settings) as first,
        QuickEngine(folder / "decode.log", transfer, **settings) as second,
    ):
        first.call(settle), second.call(settle)
        # The answer for one prompt is as good as that for another one of the same length.
        handover = first.call(prefill, 1)
        second.send(decode, 2, handover)
        time.sleep(1)
        assert first.call(prefill, 2) == handover
        loaded = second.receive()
        assert loaded == first.call(ask, 2, length=LENGTH) and loaded[0] == handover["kvkeep_handover"]["tokens"]
        assert second.call(counters)["handovers"] == 1


def test_blocks_that_were_handed_over_outlast_a_flood_of_others(folder):
    server = Server(folder / "small", dram="96MiB", nvme="off").start()
    try:
        with QuickEngine(folder / "flood.log", connector(server.endpoint, handover_seconds=60)) as engine:
            engine.call(settle)
            handover = engine.call(prefill, 1)
            # Each prompt has 23 MiB.
            for seed in range(2, 12):
                engine.call(ask, seed, length=LENGTH)
            engine.call(settle)
            engine.call(in_vllm.empty_own_cache)
            assert engine.call(decode, 1, handover)[0] == LENGTH // BLOCK * BLOCK
    finally:
        server.close()


def test_a_lost_handover_costs_only_time(folder, server):
    with QuickEngine(folder / "lost.log", connector(server.endpoint, handover_seconds=0.5)) as engine:
        engine.call(settle)
        handover = engine.call(prefill, 1)
        other = {"kvkeep_handover": handover["kvkeep_handover"] | {"namespace": "other"}}
        wrong = [
            {"kvkeep_handover": each} for each in (7, {"tokens": "many"}, handover["kvkeep_handover"] | {"tokens": -1})
        ]
        for seed, given in enumerate([handover, other, *wrong], start=2):
            cached, tokens = engine.call(decode, seed, given)
            assert cached == 0 and len(tokens) == in_vllm.NEW_TOKENS
        found = engine.call(counters)
        assert found["handovers_lost"] == 2 and not found["errors"]
    assert "did not arrive in time" in engine.log.read_text()


def post(port, body):
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=120) as answer:
        return json.load(answer)


def answers(port, path):
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=5):
            return True
    except OSError:
        return False


def test_behind_vllms_proxy_every_prefix_is_loaded_on_a_busy_host(folder, server):
    proxy = source_of("vllm", "0.35.0") / "tests/v1/kv_connector/nixl_integration/toy_proxy_server.py"
    environment = os.environ | ENVIRONMENT | {"VLLM_ENABLE_V1_MULTIPROCESSING": "1"}
    model, ports, started = architectures.model("llama", folder), [free_port() for _ in range(3)], []
    serve = [sys.executable, "-m", "kvkeep", "serve", model, "--endpoint", server.endpoint, "--host", "127.0.0.1"]
    serve += ["--tokenizer", MODELS / "small", "--dtype", "float32", "--enforce-eager", "--block-size", str(BLOCK)]
    serve += [
        "--max-model-len",
        "2048",
        "--kv-cache-memory-bytes",
        str(32 << 20),
        "--distributed-executor-backend",
        "uni",
    ]
    routes = ["--prefiller-host", "127.0.0.1", "--prefiller-port", str(ports[0])]
    routes += ["--decoder-host", "127.0.0.1", "--decoder-port", str(ports[1])]

    def start(command):
        with (folder / f"proxy-{len(started)}.log").open("w") as log:
            started.append(subprocess.Popen(command, env=environment, stdout=log, stderr=log))

    try:
        start([*serve, "--port", str(ports[0])])
        start([*serve, "--port", str(ports[1])])
        start([sys.executable, proxy, *routes, "--port", str(ports[2])])
        for port, path in zip(ports, ("health", "health", "healthcheck"), strict=True):
            wait_until(lambda port=port, path=path: answers(port, path), 600, f"port {port} answers", every=1)
        start([sys.executable, "-c", "while True: pass"])
        bodies = (
            {"model": model, "prompt": prompt(seed, 700), "max_tokens": 2, "min_tokens": 0} for seed in range(100)
        )
        loaded = [post(ports[2], body)["usage"]["prompt_tokens_details"]["cached_tokens"] for body in bodies]
        assert loaded == [700 // BLOCK * BLOCK] * 100
    finally:
        for process in started:
            process.terminate()
        for process in started:
            process.wait(60)
