"""Compares four healthy engines beside four that are frozen in puts with the same engines alone, in alternating rounds.

All belong to one tenant. A request stores one of four shared prefixes with a continuation of its own, and then looks it up and loads it.
The frozen engines were caught while the server waited for those prefixes, and by default hold all that their tenant may reserve.
Only complete requests count towards the throughput. The server has a full DRAM tier and no NVMe, whose speed would hide the rest.
"""

import argparse
import functools
import multiprocessing
import random
import statistics
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count

import grpc
import kvkeep
from load.prefixes import MIB, Model, Prefix, reserved_blocks
from stock.messages import method
from testbed import Kvkeepd, Process, eventually, sizes

ENGINES = 4
MODEL = Model("default", MIB // 2, 1)
DRAM_BYTES = 512 * MIB
TENANT_SHARE_MIB = DRAM_BYTES // 4 * 3 // 4 // MIB
"""What one tenant may reserve."""
SHARED_BLOCKS = 4
OWN_BLOCKS = 4
DEADLINE_SECONDS = 3
EARLY_SECONDS = 2.5
"""Until then, the server may take the engine that froze last for a slow one (`limits.stall_ms`)."""


@dataclass(frozen=True)
class Request:
    began: float
    """Since the start of the round."""
    seconds: float
    is_complete: bool


@functools.cache
def connect(endpoint: str) -> kvkeep.Namespace:
    client = kvkeep.Client(endpoint, transport="socket" if "unix:" in endpoint else "port", liveness_timeout=600)
    namespace: kvkeep.Namespace = MODEL.open(client)
    return namespace


@functools.cache
def buffers(blocks: int, is_shared: bool) -> list[memoryview]:
    size = blocks * MODEL.part_bytes
    memory = memoryview(kvkeep.Region(size) if is_shared else bytearray(size))
    return [memory[at : at + MODEL.part_bytes] for at in range(0, size, MODEL.part_bytes)]


def serve_requests(endpoint: str, is_shared: bool, shared: list[str], start: float, seconds: float) -> list[Request]:
    namespace = connect(endpoint)
    memory = buffers(SHARED_BLOCKS + OWN_BLOCKS, is_shared)
    requests = []
    while (began := time.monotonic()) < start + seconds:
        keys = Prefix(random.choice(shared), SHARED_BLOCKS).keys + Prefix(random.randbytes(8).hex(), OWN_BLOCKS).keys
        call = kvkeep.Call(random.randbytes(8), deadline=DEADLINE_SECONDS)
        is_complete = namespace.put_from(keys, memory, keep=True, call=call).all_kept
        lease = namespace.lookup(keys, lease=10, call=call).lease_id
        is_complete &= namespace.get_into(keys, memory, lease=lease, call=call).all_hit
        namespace.release(lease or ())
        requests.append(Request(began - start, time.monotonic() - began, is_complete))
    return requests


def put_forever(endpoint: str, name: str, blocks: int) -> None:
    namespace = connect(endpoint)
    for number in count():
        print(f"{name}-{number}", flush=True)
        keys = Prefix(f"{name}-{number}", blocks).keys
        namespace.put_from(keys, buffers(blocks, False), keep=True, call=kvkeep.Call(deadline=120))


def freeze_in_put(engine: Process, server: Kvkeepd) -> str:
    """Returns the name of a prefix that the engine has reserved from its first block on."""

    def catch() -> str | None:
        engine.resume()
        time.sleep(random.uniform(0, 0.01))
        engine.pause()
        # The server finishes what it can do without the engine.
        time.sleep(0.05)
        name: str = engine.output().split()[-1]
        reserved = reserved_blocks(connect(server.endpoint), Prefix(name, SHARED_BLOCKS))
        return name if len(reserved) == SHARED_BLOCKS else None

    caught: str = eventually(catch, 60, "an engine is frozen in a put", every=0)
    return caught


def held_bytes(server: Kvkeepd) -> int:
    stats = method("Blocks.Stats")
    with grpc.insecure_channel(server.address, [("grpc.enable_http_proxy", 0)]) as channel:
        counters = channel.unary_unary(stats.path, stats.encode, stats.reply.FromString)({}).counters
    return int(counters["kvkeep_reserved_bytes"])


def run_round(server: Kvkeepd, healthy: list[ProcessPoolExecutor], seconds: float, put_mib: int) -> list[Request]:
    """`put_mib` is the size of each frozen put, or 0 for a round without frozen engines."""
    shared = [random.randbytes(8).hex() for _ in range(ENGINES)]
    with ExitStack() as stack:
        if put_mib:
            victim = [sys.executable, __file__, "--put-mib", put_mib, "--victim"]
            engines = [
                stack.enter_context(Process(*victim, endpoint, name, ready="\n")).start()
                for endpoint, name in zip([server.endpoint, server.address] * 2, shared, strict=True)
            ]
            shared = [freeze_in_put(engine, server) for engine in engines]
        ways = [(server.endpoint, True), (server.endpoint, True), (server.endpoint, False), (server.address, False)]
        start = time.monotonic()
        running = [pool.submit(serve_requests, *way, shared, start, seconds) for pool, way in zip(healthy, ways)]
        requests = [request for engine in running for request in engine.result()]
        if put_mib:
            print(f"the frozen engines still hold {held_bytes(server) / MIB:.0f} MiB", file=sys.stderr)
    eventually(lambda: held_bytes(server) == 0, what="the killed engines hold nothing", every=0.2)
    return requests


def figures(requests: list[Request], first: float, last: float) -> tuple[float, float, int]:
    """Returns the complete requests per second, the p99 of all in milliseconds, and the number of incomplete ones."""
    chosen = [request for request in requests if request.began + request.seconds >= first]
    complete = sum(request.is_complete for request in chosen)
    p99 = sorted(request.seconds for request in chosen)[len(chosen) * 99 // 100]
    return complete / (last - first), 1000 * p99, len(chosen) - complete


def report(title: str, pairs: list[tuple[tuple[float, float, int], tuple[float, float, int]]]) -> None:
    text = f"{title:22}"
    for column in (0, 1):
        alone, beside = (statistics.median(each[column] for each in side) for side in zip(*pairs))
        ratio = statistics.median(after[column] / before[column] for before, after in pairs)
        text += f"{alone:18.1f}{beside:8.1f}{ratio:7.2f}"
    print(f"{text}{sum(alone[2] for alone, _ in pairs):19}{sum(beside[2] for _, beside in pairs):8}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=4, help="of each kind (default: 4)")
    parser.add_argument("--seconds", type=float, default=10, help="of a round (default: 10)")
    parser.add_argument(
        "--put-mib", type=int, default=TENANT_SHARE_MIB // ENGINES, help="of each frozen put (default: %(default)s)"
    )
    parser.add_argument("--victim", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.victim:
        endpoint, name = options.victim
        put_forever(endpoint, name, MODEL.blocks_in(options.put_mib * MIB))
    if options.seconds <= EARLY_SECONDS:
        parser.error(f"--seconds must be more than {EARLY_SECONDS}")
    if MODEL.blocks_in(options.put_mib * MIB) < SHARED_BLOCKS:
        parser.error(f"--put-mib must be at least {SHARED_BLOCKS * MODEL.part_bytes // MIB}")
    with ExitStack() as stack:
        server = stack.enter_context(Kvkeepd("--listen", "127.0.0.1:0", *sizes(str(DRAM_BYTES), None))).start()
        spawn = multiprocessing.get_context("spawn")
        healthy = [stack.enter_context(ProcessPoolExecutor(1, spawn)) for _ in range(ENGINES)]
        filler = buffers(MODEL.blocks_in(16 * MIB), True)
        for number in range(DRAM_BYTES // (16 * MIB)):
            connect(server.endpoint).put_from(Prefix(str(number), len(filler)).keys, filler)
        run_round(server, healthy, 2, put_mib=0)
        rounds = [
            [run_round(server, healthy, options.seconds, put_mib) for put_mib in (0, options.put_mib)]
            for _ in range(options.rounds)
        ]
    columns = "".join(f"{f'{name}: alone':>18}{'frozen':>8}{'ratio':>7}" for name in ("requests/s", "p99 ms"))
    print(f"{'medians':22}{columns}{'incomplete: alone':>19}{'frozen':>8}")
    for title, first in {"from the last freeze": 0, f"after {EARLY_SECONDS} s": EARLY_SECONDS}.items():
        report(title, [(figures(a, first, options.seconds), figures(b, first, options.seconds)) for a, b in rounds])


if __name__ == "__main__":
    main()
