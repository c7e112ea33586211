"""Measures an engine while its server fails."""

from __future__ import annotations

import statistics
import time
from contextlib import closing
from typing import TYPE_CHECKING

from bench_speed import first_token, ms, pairwise, ratio
from black_hole import Way
from harness import BLOCK, Engine, Server, connector, free_port, wait_until
from testbed import SlowDisk

if TYPE_CHECKING:
    from bench import Bench

SLOW_BYTES_PER_S = 200_000_000
"""Throughput of the disk in `slow_disk` and `save_waits`."""
PROBE = 4 * BLOCK + 1
"""Length of the prompt that shows whether there are hits again. It is short, so that computing it takes little time."""


def gone(bench: Bench) -> dict:
    """The server is stopped, and killed."""
    server = bench.server
    return {
        "stopped": _lost(bench, bench.engine, server, server.pause, server.resume),
        "killed": _lost(bench, bench.engine, server, server.kill, server.start),
    }


def black_hole(bench: Bench) -> dict:
    """The network between the engine and the server drops all packets."""
    bench.rest()
    ports = [free_port(), free_port()]
    with (
        closing(Server(bench.folder / "behind", dram="2GiB", nvme="4GiB", ports=ports).start()) as server,
        closing(Way(ports)) as transport,
        closing(bench.start("behind", connector(f"127.0.0.2:{ports[0]}"))) as engine,
    ):
        engine.warm_up()
        return _lost(bench, engine, server, transport.swallow, transport.restore)


def _lost(bench: Bench, engine: Engine, server: Server, off, on) -> dict:
    """Measures requests and scheduler steps while the server is unreachable, and the time until there are hits again."""
    tokens = bench.new(PROBE)
    engine.reset()
    engine.generate(tokens, 1)
    server.wait_quiet()
    engine.reset()
    assert first_token(engine, tokens)[1] > 0
    before = engine.metrics()
    off()
    times = []
    for _ in range(4):
        engine.reset()
        times.append(first_token(engine, bench.new(1024))[0])
    on()
    back = time.monotonic()
    asked = 0

    def hit() -> bool:
        nonlocal asked
        asked += 1
        engine.reset()
        return first_token(engine, tokens)[1] > 0

    wait_until(hit, 60, "hits again", every=0)
    seconds = time.monotonic() - back
    after = engine.metrics()
    steps, waits = (_between(before, after, f"vllm:kvkeep_{name}_seconds") for name in ("scheduler", "lookup"))
    out = {
        "ttft_ms": ms(times),
        "hits_again_within_s": round(seconds, 2),
        "prompts_asked_until_then": asked,
        "scheduler_steps": steps["count"],
        "scheduler_steps_over_5_ms": _count(after, "slow_steps") - _count(before, "slow_steps"),
        "scheduler_seconds_buckets": steps["buckets"],
        "lookup_seconds_buckets": waits["buckets"],
    }
    print(out, flush=True)
    return out


def slow_disk(bench: Bench) -> dict:
    """A disk with 200 MB/s: new prompts are saved to it, and old ones are loaded from it."""
    bench.rest()
    rows = []
    with (
        closing(_slow_server(bench)) as server,
        closing(bench.start("slow", connector(server.endpoint))) as engine,
    ):
        engine.warm_up()
        for length in (1024, 2048, 4096):
            plain, new, old, cached = [], [], [], []
            prompts = []
            for n in range(3):
                prompts.append(bench.new(length))
                order = [(plain, bench.plain, bench.new(length)), (new, engine, prompts[-1])]
                for times, one, tokens in order if n % 2 else order[::-1]:
                    one.reset()
                    times.append(first_token(one, tokens)[0])
            server.wait_quiet(120)
            # The blocks in DRAM are lost. The server loads its warm set only if this is configured.
            server.lose_power()
            server.start()
            engine.warm_up()
            for tokens in prompts:
                engine.reset()
                seconds, found = first_token(engine, tokens)
                old.append(seconds)
                cached.append(found)
            rows.append(
                {
                    "prompt_tokens": length,
                    "plain_ms": ms(plain),
                    "new_ms": ms(new),
                    "new_over_plain": pairwise(new, plain),
                    "new_over_plain_mean": ratio(statistics.mean(new), statistics.mean(plain)),
                    "old_ms": ms(old),
                    "old_over_plain_mean": ratio(statistics.mean(old), statistics.mean(plain)),
                    "restored_tokens": cached,
                }
            )
            print(rows[-1], flush=True)
    return {"disk_bytes_per_s": SLOW_BYTES_PER_S, "rows": rows}


def holds(bench: Bench) -> dict:
    """The worst case for the engine's own memory: saves are as slow as the disk (durability `durable`), and the two prompts of a round need half of the KV
    pool."""
    bench.rest()
    small = {"num_gpu_blocks_override": 8192 // BLOCK, "max_model_len": 4096}
    with (
        closing(_slow_server(bench)) as server,
        closing(bench.start("holds", connector(server.endpoint, durability="durable"), **small)) as engine,
    ):
        engine.warm_up()
        before = engine.metrics()
        times = [engine.generate([bench.new(2048) for _ in range(2)], 1)["seconds"] for _ in range(16)]
        server.wait_quiet(120)
        after = engine.metrics()
    held = _between(before, after, "vllm:kvkeep_save_wait_seconds")
    out = {
        "prompts": 32,
        "seconds_of_two": ms(times),
        "holds": held["count"],
        "hold_seconds_buckets": held["buckets"],
        "hold_p99_at_most_s": _quantile(held["buckets"], 0.99),
        "saved_blocks": _count(after, "save_blocks") - _count(before, "save_blocks"),
        "abandoned_blocks": _count(after, "save_abandoned_blocks") - _count(before, "save_abandoned_blocks"),
    }
    print(out, flush=True)
    return out


def _slow_server(bench: Bench) -> Server:
    disk = SlowDisk(bench.folder, SLOW_BYTES_PER_S)
    folder = bench.folder / f"slow-{time.monotonic_ns()}"
    return Server(folder, dram="2GiB", nvme="4GiB", **disk.environment).start()


def _count(metrics: dict, name: str) -> int:
    return int(metrics.get(f"vllm:kvkeep_{name}", 0))


def _between(before: dict, after: dict, name: str) -> dict:
    """Returns the number of samples and the cumulative buckets of a histogram since `before`."""
    a, b = (m.get(name, {"count": 0, "buckets": {}}) for m in (before, after))
    return {
        "count": int(b["count"] - a["count"]),
        "buckets": {bound: n - a["buckets"].get(bound, 0) for bound, n in b["buckets"].items()},
    }


def _quantile(buckets: dict, q: float) -> float | None:
    """Returns the smallest bound that covers this share of the samples."""
    total = max(buckets.values(), default=0)
    return next((float(bound) for bound, n in buckets.items() if total and n >= q * total), None)
