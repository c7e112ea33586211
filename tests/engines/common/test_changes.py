"""Runs the table of changes in docs/concepts/identity.md. The peers' columns run only with KVKEEP_TEST_PEERS=1.

ops/dev/run tests/engines/common/test_changes.py -k "tier and yarn"

Where an engine lacks a second attention backend or quantization on CPUs, the test adds one.
"""

import os
import shutil

import pytest
from changes import (
    CHANGES,
    HIT,
    MISS,
    NOTICED,
    UNCHANGED,
    WARNED,
    Bench,
    ways_of_vllm,
    with_lmcache,
    with_sglang,
    with_transformers,
)
from harness import Server
from testbed import ROOT

WAYS = {
    "connector": ways_of_vllm.CONNECTOR.trials(),
    "tier": ways_of_vllm.TIER.trials(),
    "sglang": with_sglang.TRIALS,
    "lmcache": with_lmcache.TRIALS,
    "transformers": with_transformers.TRIALS,
}
PEERS = {"peer_lmcache": with_lmcache.ALONE.trials(), "peer_fs": ways_of_vllm.FILES.trials()}
"""With WAYS, the columns of the table in their order."""


def cells(ways):
    return [pytest.param(way, change, id=f"{way}-{change}") for way, trials in ways.items() for change in trials]


def documented():
    """Returns the cells of the table by way and change."""
    lines = (ROOT / "docs/concepts/identity.md").read_text().replace("**", "").splitlines()
    rows = {row[0]: row[1:] for line in lines if (row := [cell.strip() for cell in line.split("|")[1:-1]])}
    return {
        (way, change): cell
        for change, title in CHANGES.items()
        for way, cell in zip(WAYS | PEERS, rows[title], strict=True)
        if cell
    }


def expected(way, change):
    if change in UNCHANGED:
        return HIT
    if change == "untraceable":
        return NOTICED if way == "sglang" else WARNED
    return MISS


@pytest.fixture
def bench(folder, request):
    own = folder / request.node.callspec.id
    own.mkdir()
    server = Server(own / "kvkeep", dram="256MiB", nvme="off").start()
    yield Bench(server, own, folder)
    server.close()
    for files in ("files", "hub", "model", "other"):
        shutil.rmtree(own / files, ignore_errors=True)


@pytest.mark.parametrize(("way", "change"), cells(WAYS))
def test_a_change_gives_the_right_tokens_and_only_a_change_costs_the_hit(way, change, bench):
    found = WAYS[way][change](bench)
    assert found == expected(way, change) == documented()[way, change]


@pytest.mark.skipif(not os.environ.get("KVKEEP_TEST_PEERS"), reason="measures other projects: set KVKEEP_TEST_PEERS=1")
@pytest.mark.parametrize(("way", "change"), cells(PEERS))
def test_the_table_reports_what_a_peer_does(way, change, bench):
    found = PEERS[way][change](bench)
    print(f"\n{way} {change}: {found}")
    assert found == documented()[way, change]


def test_every_cell_of_the_table_has_a_trial():
    assert set(documented()) == {(way, change) for way, trials in (WAYS | PEERS).items() for change in trials}
