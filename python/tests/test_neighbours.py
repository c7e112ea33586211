"""Tenants whose reads wait for the disk delay no call of another tenant that needs no disk."""

import math
import os
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal

import kvkeep
import pytest
from conftest import TOKENS, layout, prefix
from testbed import Kvkeepd, SlowDisk, eventually, sizes

PART = 256 << 10
SESSION_BLOCKS = 32
SESSIONS = 6
GREEDY = ["greedy", "greedier"]
LIMITS = "[limits]\nmax_transfers = 8\nmax_prefetch_queue = 64\n"
PATIENT = kvkeep.Call(deadline=120)
CALL = kvkeep.Call(deadline=10)


def open_as(server: Kvkeepd, tenant: str, transport: Literal["fastest", "port"] = "fastest") -> kvkeep.Namespace:
    client = kvkeep.Client(server.address, token=tenant * 8, liveness_timeout=30, transport=transport)
    ns = client.namespace("n", layout(PART), "weights")
    assert ns.ready(30)
    return ns


def store(ns: kvkeep.Namespace, count: int, durability: Literal["cached", "durable"]) -> list[bytes]:
    keys = prefix(count)
    assert ns.put_from(keys, [os.urandom(PART)] * count, durability=durability, keep=True, call=CALL).all_kept
    return keys


def load(ns: kvkeep.Namespace, keys: list[bytes], call: kvkeep.Call = CALL) -> kvkeep.GetResult:
    region = kvkeep.Region(len(keys) * PART)
    return ns.get_into(keys, [region.slice(n * PART, PART) for n in range(len(keys))], call=call)


def store_sessions(ns: kvkeep.Namespace) -> list[list[bytes]]:
    ns.sessions.save("long", range(1 << 18), durability="persistent", call=PATIENT)
    sessions = [store(ns, SESSION_BLOCKS, "durable") for _ in range(SESSIONS)]
    for n, keys in enumerate(sessions):
        ns.sessions.save(f"s{n}", range(SESSION_BLOCKS * TOKENS), keys, durability="persistent", call=PATIENT)
    return sessions


def reads_of_every_kind(
    server: Kvkeepd, tenant: str, sessions: list[list[bytes]], stack: ExitStack
) -> Iterator[Callable[[], object]]:
    ns = stack.enter_context(open_as(server, tenant))
    ns.prefetch([key for keys in sessions for key in keys])
    yield from [partial(ns.sessions.tokens, "long", call=PATIENT)] * 10
    for n, keys in enumerate(sessions):
        yield partial(ns.sessions.restore, f"s{n}", call=PATIENT)
        yield partial(load, stack.enter_context(open_as(server, tenant)), keys, PATIENT)
        yield partial(load, stack.enter_context(open_as(server, tenant, "port")), keys, PATIENT)


@dataclass
class Quiet:
    """A tenant beside two others, whose reads all wait for a halted disk."""

    local: kvkeep.Namespace
    over_tcp: kvkeep.Namespace
    in_dram: list[bytes]
    on_disk: list[bytes]


@pytest.fixture(scope="module")
def quiet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Quiet]:
    folder: Path = tmp_path_factory.mktemp("neighbours")
    (folder / "tokens").write_text("".join(f"{tenant} {tenant * 8}\n" for tenant in [*GREEDY, "quiet"]))
    (folder / "tokens").chmod(0o600)
    (folder / "kvkeep.toml").write_text(LIMITS)
    disk = SlowDisk(folder)
    files = ["--tokens-file", folder / "tokens", "--config", folder / "kvkeep.toml"]
    ports = ["--listen", "127.0.0.1:0", "--block-listen", "127.0.0.1:0"]
    with ExitStack() as stack:
        server = stack.enter_context(Kvkeepd(*files, *ports, *sizes("64MiB", "512MiB"), environment=disk.environment))
        server.start()
        stored = {}
        for tenant in GREEDY:
            with open_as(server, tenant) as ns:
                stored[tenant] = store_sessions(ns)
        with open_as(server, "quiet") as ns:
            on_disk = store(ns, 1, "durable")
        server.lose_memory()
        server.start()
        local = stack.enter_context(open_as(server, "quiet"))
        in_dram = store(local, 4, "durable")
        local.sessions.save("chat", range(4 * TOKENS), in_dram, durability="persistent")
        over_tcp = stack.enter_context(open_as(server, "quiet", "port"))
        disk.set_speed(0)
        reads = [read for tenant in GREEDY for read in reads_of_every_kind(server, tenant, stored[tenant], stack)]
        threads = stack.enter_context(ThreadPoolExecutor(len(reads)))
        stack.callback(disk.set_speed, math.inf)
        running: list[Future[object]] = [threads.submit(read) for read in reads]
        for tenant in GREEDY:
            with open_as(server, tenant) as ns:
                eventually(lambda ns=ns: ns.lookup(prefix(1)).reason == "throttled", what=f"{tenant} is overloaded")
        assert disk.waiting_calls > 0
        yield Quiet(local, over_tcp, in_dram, on_disk)
        disk.set_speed(math.inf)
        for read in running:
            read.result()


def test_lookups_are_admitted(quiet: Quiet) -> None:
    found = quiet.local.lookup(quiet.in_dram, call=CALL)
    assert (found.prefix_blocks, found.reason) == (4, None)


def test_gets_from_dram_hit_on_both_transports(quiet: Quiet) -> None:
    assert [load(ns, quiet.in_dram).reason for ns in (quiet.local, quiet.over_tcp)] == [None, None]


def test_sessions_are_read_and_listed(quiet: Quiet) -> None:
    sessions = quiet.local.sessions
    assert sessions.tokens("chat", call=CALL).ids == list(range(4 * TOKENS))
    assert sessions.keys("chat", call=CALL) == quiet.in_dram
    assert [session.id for session in sessions.list(call=CALL)] == ["chat"]


def test_a_prefetch_is_accepted(quiet: Quiet) -> None:
    assert quiet.local.prefetch(quiet.on_disk, call=CALL) == (1, 0, 0)


def test_a_put_finds_memory(quiet: Quiet) -> None:
    assert quiet.local.put_from(prefix(8), [os.urandom(PART)] * 8, call=CALL).all_kept
