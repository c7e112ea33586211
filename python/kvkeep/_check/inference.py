"""The steps that measure what transfers gain and cost a model."""

import functools
import statistics
import time
from collections import defaultdict
from collections.abc import Callable

from .device import (
    TOKENS,
    Pool,
    Store,
    compare,
    link_speeds,
    median_seconds,
    random_blocks,
    random_keys,
    seconds,
    use_gpu,
)
from .job import MIB, CheckError, milliseconds, row, scaled, speed
from .model import Decoder, Model, random_tokens
from .programs import Server

_NEW_TOKENS = 64


def ttft() -> None:
    use_gpu()
    lengths = scaled([2048, 8192, 32768], [128, 256])
    to_gpu, _ = link_speeds()
    model = Model(lengths[-1])
    with Server() as server, Store(server.endpoint, model.kv[0].nbytes) as store:
        store.lock(server.arena_bytes())
        pool = Pool(store, [model.kv])
        for length in lengths:
            _first_token(model, store, pool, length, to_gpu)


def _first_token(model: Model, store: Store, pool: Pool, length: int, to_gpu: float) -> None:
    ids = random_tokens(length)
    past = length - _NEW_TOKENS
    keys = random_keys(past // TOKENS)
    computed = median_seconds(lambda: model.next_token(ids, 0), 3)
    pool.save(keys)
    known = model.kv[: len(keys)].clone()
    tokens = set()
    kept = median_seconds(lambda: tokens.add(model.next_token(ids[past:], past)))

    def restore() -> None:
        found = store.namespace.lookup(keys, lease=30)
        pool.load(keys)
        tokens.add(model.next_token(ids[past:], past))
        if found.lease_id is not None:
            store.namespace.release(found.lease_id)

    pool.clear()
    with store.unmixed():
        restored = median_seconds(restore)
    compare(known, model.kv[: len(keys)])
    if len(tokens) > 1:
        raise CheckError(f"the restored cache gave other tokens: {sorted(tokens)}")
    row(
        "Time to first token",
        prompt=f"{length} tokens",
        layers=model.layers,
        KV_cache=f"{known.nbytes / MIB:.0f} MiB",
        computed=milliseconds(computed),
        restored=milliseconds(restored),
        kept=milliseconds(kept),
        restored_minus_kept=milliseconds(restored - kept),
        at_the_speed_of_the_link=milliseconds(known.nbytes / to_gpu),
        copies="direct",
    )


def decode() -> None:
    use_gpu()
    decoder = Decoder()
    expected = random_blocks(scaled(128, 8))
    blocks = expected.clone()
    times: dict[str, list[float]] = defaultdict(list)
    transfers: dict[str, int] = defaultdict(int)
    with Server() as server, Store(server.endpoint) as store:
        store.lock(server.arena_bytes())
        pool = Pool(store, [blocks])
        for _ in range(scaled(5, 1)):
            # The saves of the last round have evicted its blocks.
            stored = random_keys(len(blocks))
            pool.save(stored)
            times["nothing"] += [seconds(decoder.step) for _ in range(scaled(100, 5))]
            submits: dict[str, Callable[[], None]] = {
                "loads": functools.partial(pool.submit_load, stored),
                "saves": lambda: pool.submit_save(random_keys(len(blocks))),
            }
            for what, submit in submits.items():
                with store.unmixed():
                    steps, completed = _steps_beside(decoder, store, submit)
                times[what] += steps
                transfers[what] += completed
        compare(expected, blocks)
    for what, steps in times.items():
        row(
            "Decoding beside transfers",
            beside=what,
            **step_times(steps, times["nothing"]),
            moved=speed(transfers[what] * blocks.nbytes / sum(steps)),
            copies=None if what == "nothing" else "direct",
        )


def _steps_beside(decoder: Decoder, store: Store, submit: Callable[[], None]) -> tuple[list[float], int]:
    """Returns the times of the steps, and the number of transfers that have completed in full meanwhile."""
    times = []
    completed = 0
    submit()
    for _ in range(scaled(100, 5)):
        began = time.perf_counter()
        decoder.step()
        for done in store.namespace.poll():
            is_whole = done.get_result.all_hit if done.get_result else done.put_result and done.put_result.all_kept
            completed += bool(is_whole)
            submit()
        times.append(time.perf_counter() - began)
    if not store.namespace.wait(0, 1, 60):
        raise CheckError("a transfer has not ended within 60 s")
    return times, completed


def step_times(steps: list[float], undisturbed: list[float]) -> dict[str, object]:
    """Returns the columns that describe the steps of a model."""
    ordered = sorted(steps)
    return {
        "steps": len(steps),
        "p50": milliseconds(statistics.median(steps)),
        "p99": milliseconds(ordered[len(steps) * 99 // 100]),
        "longest": milliseconds(ordered[-1]),
        "p50 ratio": round(statistics.median(steps) / statistics.median(undisturbed), 3),
        "mean ratio": round(statistics.mean(steps) / statistics.mean(undisturbed), 3),
    }
