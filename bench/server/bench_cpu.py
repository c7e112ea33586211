"""Compares the CPU time for each GB that is stored and loaded with that of another build, which must have the same profile.

Each build has its own server and client, and they take turns in short rounds, so that both meet the same load of the machine. A ratio
is the median of those of the rounds. The servers have a full DRAM tier and no NVMe, whose writes would continue in the other's turn.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from itertools import count, product
from pathlib import Path
from typing import Any

import grpc
import kvkeep
from builds import Build, add_other_build, other_and_this, server_cpu_seconds
from load.prefixes import KIB, MIB, Model
from stock.messages import method
from testbed import Kvkeepd, sizes

ROUTES = ["shared memory", "heap, Unix socket", "TCP", "stock gRPC"]
PART_BYTES = [MIB, 64 * KIB]
CALL_BLOCKS = 16
BATCH_CALLS = 4
"""So many prefixes are stored before they are loaded."""
DRAM_BYTES = 512 * MIB
STEPS = ["stored", "loaded"]

Keys = list[bytes]
Costs = dict[str, tuple[float, float]]
"""The CPU seconds of the server and of the client for each GB of a step."""


class SdkClient:
    def __init__(self, server: Kvkeepd, route: str, model: Model) -> None:
        if route == "TCP":
            client = kvkeep.Client(server.address, transport="port", liveness_timeout=10)
        else:
            client = kvkeep.Client(server.endpoint, liveness_timeout=10)
        self._namespace = model.open(client)
        size = CALL_BLOCKS * model.part_bytes
        memory = memoryview(kvkeep.Region(size) if route == "shared memory" else bytearray(size))
        memory[:] = os.urandom(size)
        self._buffers = [memory[at : at + model.part_bytes] for at in range(0, size, model.part_bytes)]

    def store(self, keys: Keys) -> None:
        assert self._namespace.put_from(keys, self._buffers).all_kept

    def load(self, keys: Keys) -> None:
        lease = self._namespace.lookup(keys, lease=10).lease_id
        assert lease and self._namespace.get_into(keys, self._buffers, lease=lease).all_hit
        self._namespace.release(lease)


class StockClient:
    def __init__(self, server: Kvkeepd, model: Model) -> None:
        self._channel = grpc.insecure_channel(server.address, [("grpc.enable_http_proxy", 0)])
        self._handle = self._call("RegisterNamespace", model.registration()).handle
        self._part = os.urandom(model.part_bytes)

    def _call(self, name: str, request: object, form: str = "unary_unary") -> Any:
        called = method(f"Blocks.{name}")
        return getattr(self._channel, form)(called.path, called.encode, called.reply.FromString)(request)

    def store(self, keys: Keys) -> None:
        blocks = [{"key": key, "parts": [{"length": len(self._part)}]} for key in keys]
        messages = [{"reserve": {"handle": self._handle, "blocks": blocks}}, *[{"data": self._part}] * len(keys)]
        assert self._call("Put", iter(messages), "stream_unary").stored_parts == len(keys)

    def load(self, keys: Keys) -> None:
        self._call("Lookup", {"queries": [{"handle": self._handle, "keys": keys}]})
        replies = self._call("Get", {"handle": self._handle, "items": [{"key": key} for key in keys]}, "unary_stream")
        assert sum(len(reply.data) for reply in replies) == len(keys) * len(self._part)


class Worker:
    """The client's process of one build."""

    def __init__(self, server: Kvkeepd) -> None:
        self._server = server
        self._clients: dict[tuple[str, int], SdkClient | StockClient] = {}
        self._prefixes = count()

    def _new_keys(self) -> Keys:
        prefix = next(self._prefixes)
        return [b"%d/%d" % (prefix, index) for index in range(CALL_BLOCKS)]

    def _client(self, route: str, part_bytes: int) -> SdkClient | StockClient:
        if (route, part_bytes) not in self._clients:
            model = Model("default", part_bytes, 1)
            is_stock = route == "stock gRPC"
            client = StockClient(self._server, model) if is_stock else SdkClient(self._server, route, model)
            self._clients[route, part_bytes] = client
        return self._clients[route, part_bytes]

    def fill(self) -> None:
        for _ in range(DRAM_BYTES // (CALL_BLOCKS * MIB)):
            self._client(ROUTES[0], MIB).store(self._new_keys())

    def _cost(self, step: Callable[[Keys], None], prefixes: list[Keys]) -> tuple[float, float]:
        server = server_cpu_seconds(self._server)
        client = time.process_time()
        for keys in prefixes:
            step(keys)
        return server_cpu_seconds(self._server) - server, time.process_time() - client

    def measure(self, route: str, part_bytes: int, batches: int) -> Costs:
        client = self._client(route, part_bytes)
        samples: dict[str, list[tuple[float, float]]] = {step: [] for step in STEPS}
        for _ in range(batches):
            prefixes = [self._new_keys() for _ in range(BATCH_CALLS)]
            samples["stored"].append(self._cost(client.store, prefixes))
            samples["loaded"].append(self._cost(client.load, prefixes))
        gb = batches * BATCH_CALLS * CALL_BLOCKS * part_bytes / 1e9
        return {step: (sum(s for s, _ in costs) / gb, sum(c for _, c in costs) / gb) for step, costs in samples.items()}


def serve(programs: Path) -> None:
    """Measures a round for each line of the input."""
    flags = ["--listen", "127.0.0.1:0", "--policy", "lru", *sizes(str(DRAM_BYTES), None)]
    with Kvkeepd(*flags, programs=programs).start() as server:
        worker = Worker(server)
        worker.fill()
        for line in sys.stdin:
            print(json.dumps(worker.measure(*json.loads(line))), flush=True)


def start_worker(build: Build) -> "subprocess.Popen[str]":
    command = [sys.executable, __file__, str(build.programs), str(build.package), "--worker"]
    return subprocess.Popen(command, env=build.environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def ask(worker: "subprocess.Popen[str]", *question: object) -> Costs:
    assert worker.stdout
    print(json.dumps(question), file=worker.stdin, flush=True)
    costs: Costs = json.loads(worker.stdout.readline())
    return costs


def row(other: list[tuple[float, float]], this: list[tuple[float, float]]) -> str:
    text = ""
    for before, after in [*zip(zip(*other), zip(*this)), ([*map(sum, other)], [*map(sum, this)])]:
        ratio = statistics.median(new / old for old, new in zip(before, after))
        text += f"{statistics.median(before):15.3f}{statistics.median(after):7.3f}{ratio:7.2f}"
    return text


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_other_build(parser)
    parser.add_argument("--rounds", type=int, default=20, help="(default: 20)")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        serve(options.programs)
        return
    columns = "".join(f"{f'{side}: other':>15}{'this':>7}{'ratio':>7}" for side in ("server", "client", "both"))
    print(f"{'CPU seconds per GB, medians':38}{columns}")
    with ExitStack() as stack:
        workers = [stack.enter_context(start_worker(build)) for build in other_and_this(options)]
        for part_bytes, route in product(PART_BYTES, ROUTES):
            batches = 2 if part_bytes == MIB else 8
            rounds: list[list[Costs]] = [[], []]
            for number in range(1 + options.rounds):
                for build in (0, 1) if number % 2 else (1, 0):
                    rounds[build].append(ask(workers[build], route, part_bytes, batches))
            for step in STEPS:
                # The first round is the warm-up.
                other, this = ([costs[step] for costs in build[1:]] for build in rounds)
                print(f"{f'{route}, {part_bytes // KIB} KiB, {step}':38}{row(other, this)}", flush=True)


if __name__ == "__main__":
    main()
