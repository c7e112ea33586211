"""The steps in which all GPUs use one server at the same time."""

import contextlib

from .device import BLOCK_BYTES, require_cuda
from .host import numa_nodes
from .job import Skipped, row, scaled, speed, trial
from .programs import ARENA_BYTES, Server, probe
from .rank import SETS, Rank, Worker, at_once, on_all, together


def ranks() -> None:
    _with_arenas({"arena on any node": None})


def numa() -> None:
    nodes = numa_nodes()
    if not nodes:
        raise Skipped("/sys/devices/system/node shows no NUMA nodes")
    # These two are the farthest apart.
    _with_arenas({f"arena on node {node}": nodes[node] for node in (min(nodes), max(nodes))})


def _with_arenas(arenas: dict[str, set[int] | None]) -> None:
    """`arenas`: the processors of each server, by the name of its trial."""
    require_cuda()
    with contextlib.ExitStack() as stack:
        all_ranks = [stack.enter_context(Rank(gpu["number"])) for gpu in probe()["gpus"]]
        for name, cpus in arenas.items():
            with trial(name), Server(cpus=cpus) as server:
                _measure(name, server, all_ranks)


def _measure(name: str, server: Server, all_ranks: list[Rank]) -> None:
    # All ranks together fill at most two thirds of the arena, so that nothing is evicted.
    blocks = min(scaled(128, 2), ARENA_BYTES * 2 // 3 // (len(all_ranks) * SETS * BLOCK_BYTES))
    on_all(all_ranks, Worker.connect, server.endpoint, server.arena_bytes(), blocks)
    locked = together(at_once(all_ranks, Worker.lock))
    saved = together(at_once(all_ranks, Worker.save))
    alone = [at_once([rank], Worker.load)[0] for rank in all_ranks]
    loaded = at_once(all_ranks, Worker.load)
    pages = server.arena_by_node()
    shares = (f"{count / sum(pages.values()):.0%} on node {node}" for node, count in sorted(pages.items()))
    row(
        "All GPUs",
        trial=name,
        pages=", ".join(shares) or "unknown",
        GPUs=len(all_ranks),
        locking=f"{locked.ended - locked.began:.1f} s, {1e9 / locked.speed:.3f} s per GB and GPU",
        copies="direct",
        saves=speed(saved.speed),
        loads=speed(together(loaded).speed),
    )
    nodes = on_all(all_ranks, Worker.numa_node)
    for rank, node, own, shared in zip(all_ranks, nodes, alone, loaded, strict=True):
        row("Each GPU", trial=name, GPU=rank.number, its_node=node, alone=speed(own.speed), at_once=speed(shared.speed))
    on_all(all_ranks, Worker.close)
