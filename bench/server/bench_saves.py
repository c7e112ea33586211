"""Compares the CPU time and the round trips of an uncontended save with those of another build, in alternating rounds.

The CPU time is that of the client and the server together, without the puts of the blocks. Both builds must have the same profile.
"""

import argparse
import hashlib
import json
import random
import statistics
import subprocess
import sys
import time
from array import array
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Literal

import kvkeep
from builds import Build, add_other_build, other_and_this, server_cpu_seconds
from linearizability.proxy import StepProxy
from testbed.kvkeepd import Kvkeepd

BLOCK_TOKENS = 16
TURN_TOKENS = 200
WARM_UP_SAVES = 3


@dataclass(frozen=True)
class Case:
    durability: Literal["cached", "persistent", "durable"]
    tokens: int
    is_edit: bool
    """Each save replaces the last turn instead of adding one."""


CASES = {
    "2,000 tokens, cached, a turn": Case("cached", 2000, False),
    "2,000 tokens, durable, a turn": Case("durable", 2000, False),
    "2,000 tokens, durable, an edit": Case("durable", 2000, True),
    "32,000 tokens, persistent, a turn": Case("persistent", 32_000, False),
}


def conversations(case: Case) -> Iterator[tuple["array[int]", list[bytes]]]:
    draw = random.Random(1)
    ids = array("I", draw.choices(range(100_000), k=case.tokens))
    while True:
        ids = ids[: case.tokens] if case.is_edit else ids
        ids.extend(draw.choices(range(100_000), k=TURN_TOKENS))
        keys = [b""]
        for end in range(BLOCK_TOKENS, len(ids) + 1, BLOCK_TOKENS):
            keys.append(hashlib.sha256(keys[-1] + ids[end - BLOCK_TOKENS : end].tobytes()).digest())
        yield ids, keys[1:]


def cpu_seconds(server: Kvkeepd) -> float:
    return time.process_time() + server_cpu_seconds(server)


def namespace(endpoint: str) -> kvkeep.Namespace:
    groups = [kvkeep.Group(BLOCK_TOKENS, 64)]
    layout = kvkeep.KvLayout(
        "bench", groups, dtype="u8", memory_layout="bench", hash_algorithm="sha256", tokens_per_block=BLOCK_TOKENS
    )
    ns = kvkeep.Client(endpoint, liveness_timeout=10.0).namespace("bench", layout, weights_id="1")
    if not ns.ready(30):
        sys.exit("the server does not answer")
    return ns


def measure(case: Case, programs: Path, saves: int) -> tuple[float, float]:
    """Returns the CPU milliseconds and the round trips of one save."""
    sizes = ("--dram-bytes", "256MiB", "--nvme-bytes", "256MiB")
    with Kvkeepd("--listen", "127.0.0.1:0", *sizes, programs=programs).start() as server:
        direct = namespace(server.endpoint)
        proxy = StepProxy(server.address)
        proxied = namespace(proxy.address)
        turns = conversations(case)
        stored: set[bytes] = set()

        def save(ns: kvkeep.Namespace) -> float:
            ids, keys = next(turns)
            first = sum(key in stored for key in keys)
            parent = keys[first - 1] if first else None
            direct.put_from(keys[first:], [key * 2 for key in keys[first:]], parent=parent, first_block=first)
            stored.update(keys)
            before = cpu_seconds(server)
            saved = ns.sessions.save("chat", ids, keys, durability=case.durability, call=kvkeep.Call(deadline=100))
            used = cpu_seconds(server) - before
            if (saved.session.tokens, saved.session.blocks) != (len(ids), len(keys)):
                sys.exit("the session lacks a part of the conversation")
            return used

        seconds = [save(direct) for _ in range(WARM_UP_SAVES + saves)][WARM_UP_SAVES:]
        save(proxied)
        messages = count(1)
        proxy.on_step = lambda: next(messages) > 0
        save(proxied)
        proxy.close()
        return 1000 * statistics.mean(seconds), (next(messages) - 1) / 2


def measure_in_process(name: str, build: Build, saves: int) -> list[float]:
    command = [sys.executable, __file__, str(build.programs), str(build.package), "--saves", str(saves), "--case", name]
    done = subprocess.run(command, env=build.environment(), stdout=subprocess.PIPE, check=True)
    return [float(value) for value in json.loads(done.stdout)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_other_build(parser)
    parser.add_argument("--saves", type=int, default=30, help="in each round (default: 30)")
    parser.add_argument("--rounds", type=int, default=3, help="(default: 3)")
    parser.add_argument("--case", choices=CASES, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.case:
        print(json.dumps(measure(CASES[options.case], options.programs, options.saves)))
        return
    builds = other_and_this(options)
    print(f"{'medians':36}{'CPU ms: other':>14}{'this':>8}{'ratio':>8}{'round trips: other':>20}{'this':>6}")
    for name in CASES:
        rounds = [[measure_in_process(name, build, options.saves) for build in builds] for _ in range(options.rounds)]
        other, this = ([statistics.median(values) for values in zip(*build)] for build in zip(*rounds))
        print(f"{name:36}{other[0]:14.2f}{this[0]:8.2f}{this[0] / other[0]:8.2f}{other[1]:20.0f}{this[1]:6.0f}")


if __name__ == "__main__":
    main()
