"""The workloads of bench/pace in a real vLLM, with a Llama of random weights. Each case starts its own engine.

    python bench/gpu/paced.py

Run it where vLLM and KVKeep's wheel are installed. It takes hours, needs 18 GiB in /dev/shm and 100 GiB in TMPDIR, and
prints a JSON object for each case. PACE_MODEL=70B needs four GPUs and 2.5 times the space.
"""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

sys.path += [str(Path(__file__).resolve().parents[2] / path) for path in ("bench", "tests", "tests/engines/support")]

from harness import ON_DEVICE, Server
from kvkeep.connectors import gpu
from pace import stores, workloads
from pace.cases import OFFLINE
from pace.engine import Engine
from pace.specs import LLAMA_8B, MODELS, STEP_TOKENS, Capacity
from pace.stores import HIT_OPTIONS, Store
from pace.workloads import CHAT, CLIENTS, DOCUMENTS, HIT_TOKENS, NO_REUSE, REQUESTS, TRIES, WORKING_SETS, Point, Trace

if ON_DEVICE:
    import fake_gpu  # noqa: F401

T = TypeVar("T")
TINY = replace(LLAMA_8B, layers=2, kv_heads=1, attention_heads=1, block_tokens=32)
MODEL = TINY if ON_DEVICE else MODELS[os.environ.get("PACE_MODEL", LLAMA_8B.name)]
CAPACITY = Capacity().divided(8)


class RealTime:
    def now(self) -> float:
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def counting(self, counts: bool) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()


def _core(folder: Path, transfer: dict[str, Any] | None, gpu_tokens: int) -> Any:
    os.environ.update(OFFLINE, VLLM_ENABLE_V1_MULTIPROCESSING="0", VLLM_CPU_KVCACHE_SPACE="1")
    from vllm import EngineArgs
    from vllm.config import KVTransferConfig
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.executor.abstract import Executor

    (folder / "config.json").write_text(json.dumps(MODEL.description(gpu_tokens)))
    config = EngineArgs(
        model=str(folder),
        load_format="dummy",
        skip_tokenizer_init=True,
        enforce_eager=ON_DEVICE,
        tensor_parallel_size=MODEL.ranks,
        block_size=MODEL.block_tokens,
        # On a GPU, this would turn off vLLM's default allocation.
        num_gpu_blocks_override=gpu_tokens // MODEL.block_tokens + 2 if ON_DEVICE else None,
        max_num_batched_tokens=STEP_TOKENS,
        kv_transfer_config=transfer and KVTransferConfig(kv_role="kv_both", **transfer),
    ).create_engine_config()
    return EngineCore(config, Executor.get_class(config), True)


def _with_engine(work: Callable[[Engine], T], store: Store, capacity: Capacity, options: stores.Settings) -> T:
    dram, disk = (tokens * MODEL.token_bytes * MODEL.ranks for tokens in (capacity.dram, capacity.disk))
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        transfer = None
        if store is Store.KVKEEP:
            server = stack.enter_context(Server(folder / "node", dram=str(dram), nvme=str(disk))).start()
            transfer = stores.connector(server.endpoint, **options)
        elif store is Store.OFFLOADING:
            os.environ.update(stores.OFFLOADING_ENVIRONMENT)
            transfer = stores.offloading(dram, folder / "files" if disk else None, options)
        engine = Engine(_core(folder, transfer, capacity.gpu), RealTime())
        engine.scatter()
        if ON_DEVICE:
            # vLLM's worker for CPUs has replaced the stream of fake_gpu.py.
            gpu.current_stream = lambda number: 0
        stack.callback(engine.core.shutdown)
        if store is Store.KVKEEP:
            stores.wait_for_saves(engine, MODEL.block_tokens)
        return work(engine)


def _run(work: Callable[[Engine], T], store: Store, capacity: Capacity, **options: object) -> T:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(_with_engine, work, store, capacity, options).result()


def _serve(trace: Trace, working_set: float, engine: Engine) -> list[Point]:
    engine.scatter(kept=CAPACITY.gpu // MODEL.block_tokens)
    load = workloads.Traffic(engine, trace, int(working_set * CAPACITY.dram), 2 if ON_DEVICE else REQUESTS)
    load.fill()
    return load.measure()


def traffic() -> Iterator[dict[str, object]]:
    loads = [*((trace, size) for trace in (CHAT, DOCUMENTS) for size in WORKING_SETS), (NO_REUSE, 0)]
    cases = [(*load, store) for load in loads for store in (Store.NONE, Store.KVKEEP, Store.OFFLOADING)]
    for trace, size, store in [(Trace("test", 200, 20, 2), 0.01, Store.KVKEEP)] if ON_DEVICE else cases:
        settings = store.candidates(trace, size)[0]
        points = _run(partial(_serve, trace, size), store, store.capacity_for(size, CAPACITY), **settings)
        loaded = {f"{clients} clients": str(point) for clients, point in zip(CLIENTS, points, strict=True)}
        yield {"model": MODEL.name, "trace": trace.name, "x DRAM": size, "store": store, **loaded}


def hits() -> Iterator[dict[str, object]]:
    lengths, tries = (HIT_TOKENS[:1], 1) if ON_DEVICE else (HIT_TOKENS, TRIES)
    work = partial(workloads.hits, lengths=lengths, tries=tries)
    capacity = replace(CAPACITY, gpu=2 * HIT_TOKENS[-1])
    names = ["default"] if ON_DEVICE else list(HIT_OPTIONS)
    results = {name: _run(work, Store.KVKEEP, capacity, **HIT_OPTIONS[name]) for name in names}
    for tokens, is_busy in results["default"]:
        times = {name: f"{result[tokens, is_busy] * 1e3:.0f} ms" for name, result in results.items()}
        yield {"model": MODEL.name, "tokens": tokens, "engine": "busy" if is_busy else "idle", **times}


if __name__ == "__main__":
    for table in (traffic, hits):
        for values in table():
            print(json.dumps({"table": table.__name__} | values), flush=True)
