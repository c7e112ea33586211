"""Measures the gain of hints: replays coding agents through the connector for vLLM, with and without hints, and compares the hits with those
of Belady's policy, which has the future. No engine runs, see connector_pair.py."""

from __future__ import annotations

import json
import random
import subprocess
import time
from pathlib import Path
from typing import TYPE_CHECKING

import kvkeep
from connector_pair import ConnectorPair, request_of
from harness import KVKEEPD, Server
from public_traces import public_trace

if TYPE_CHECKING:
    from bench import Bench

ROOT = Path(__file__).resolve().parents[2]
CAPACITIES = (1, 2, 5)
"""In percent of all different blocks."""
TOKENS, PART_BYTES = 512, 16 << 10
WRONG_BY = 2.0
"""Largest error of the announced times, as a factor."""
MIN_DRAM = 64 << 20


def hints(bench: Bench) -> dict:
    folder = bench.alone()
    rows = _whole_blocks()
    trace = folder / "trace.jsonl"
    trace.write_text("".join(json.dumps(row) + "\n" for row in rows))
    # Belady's result is a fact about the trace, and so are those of the simulated policy.
    best, simulated = _simulated(trace, "belady"), _simulated(trace, "sage", "--hints", f"end,due:{WRONG_BY}")
    expected = _hints_of(rows)
    table = []
    for percent in CAPACITIES:
        row = {"capacity_pct": percent, "belady": best[percent], "simulated_with_hints": simulated[percent]}
        for name, each in (("without_hints", [None] * len(rows)), ("with_hints", expected)):
            row |= {name: _replay(folder / f"{name}-{percent}", rows, each, percent)}
        row["gap_closed"] = (row["with_hints"] - row["without_hints"]) / (row["belady"] - row["without_hints"])
        table.append({key: round(value, 4) for key, value in row.items()})
        print(table[-1], flush=True)
    return {"requests": len(rows), "blocks": _different(rows), "wrong_by": WRONG_BY, "rows": table}


def _whole_blocks() -> list[dict]:
    """Returns the requests without the tokens after the last whole block, because vLLM gives a key to whole blocks only."""
    text = subprocess.run(["zstd", "-dc", public_trace("agentic_coding")], capture_output=True, check=True, text=True).stdout
    rows = [json.loads(line) for line in text.splitlines()]
    for row in rows:
        row["hash_ids"] = row["hash_ids"][: row["input_length"] // TOKENS]
        row["input_length"] = len(row["hash_ids"]) * TOKENS
    return [row for row in rows if row["hash_ids"]]


def _different(rows: list[dict]) -> int:
    return len({block for row in rows for block in row["hash_ids"]})


def _hints_of(rows: list[dict]) -> list[dict]:
    """Returns what a client that knows the next request of each session would say."""
    rng, following, out = random.Random(1), {}, []
    for row in reversed(rows):
        session, at = row["session"], row["timestamp"]
        hint = {"session": f"agent-{session}"}
        if session in following:
            seconds = (following[session] - at) / 1000
            out.append(hint | {"due_in_s": seconds * WRONG_BY ** rng.uniform(-1, 1)})
        else:
            out.append(hint | {"finished": True})
        following[session] = at
    return out[::-1]


def _simulated(trace: Path, policy: str, *more: str) -> dict[float, float]:
    """Returns the share of cached tokens by capacity."""
    # The wheel has no kvkeep-bench.
    programs = (Path(KVKEEPD).with_name("kvkeep-bench"), ROOT / "target" / "release" / "kvkeep-bench")
    bench = next(program for program in programs if program.exists())
    capacities = ",".join(str(percent) for percent in CAPACITIES)
    command = [
        bench,
        "policy",
        "--trace",
        trace,
        "--policies",
        policy,
        "--capacities",
        capacities,
        *more,
        "--json",
        "-",
    ]
    report = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, text=True).stdout)
    hits = [case["medians"]["token_hit_pct"] / 100 for case in report["cases"]]
    return dict(zip(CAPACITIES, hits, strict=True))


def _replay(folder: Path, rows: list[dict], each: list[dict | None], percent: float) -> float:
    """Returns the share of the tokens that the connector finds in a server with this capacity."""
    longest = max(len(row["hash_ids"]) for row in rows)
    dram, free = _sizes(round(_different(rows) * percent / 100), longest)
    config = folder.parent / f"{folder.name}.toml"
    config.write_text(f"[dram]\nlow_watermark_percent = {free}\nhigh_watermark_percent = {free + 1}\n")
    more = {"KVKEEP_CONFIG": str(config), "KVKEEP_POLICY_CLOCK": "request"}
    server = Server(folder, dram=str(dram), nvme="off", **more).start()
    pair = ConnectorPair(server.endpoint, part_bytes=PART_BYTES, tokens_per_block=TOKENS, max_blocks=longest)
    # The policy uses the time of the trace. Sessions are not stored, because it does not need them.
    pair.scheduler._conversations.append = lambda *_: None
    call, now = kvkeep.Call, 0.0
    kvkeep.Call = lambda *args, **more: call(*args, policy_clock=now, **more)
    found, started = 0, time.monotonic()
    try:
        for number, (row, hint) in enumerate(zip(rows, each, strict=True)):
            now = 1.0 + row["timestamp"] / 1000
            keys = [block.to_bytes(32, "little") for block in row["hash_ids"]]
            # The engine computes at least one token of a prompt.
            found += pair.serve(request_of(str(number), row["input_length"] + 1, keys, hint))
            if number % 1000 == 999:
                print(f"{folder.name}: {number + 1} requests, {time.monotonic() - started:.0f} s", flush=True)
    finally:
        kvkeep.Call = call
        pair.close()
        server.close()
    return found / sum(row["input_length"] for row in rows)


def _sizes(blocks: int, longest: int) -> tuple[int, int]:
    """Returns the DRAM of a server in bytes, and how many percent of it stay free, so that it keeps this number of blocks and has memory for the
    next prompt (as bench/src/tiers/sizes.rs)."""
    kept = blocks * PART_BYTES + (64 << 10)
    for free in range(1, 74):
        # Each slot has an entry of 256 bytes in a table.
        dram = int(kept / (1 - free / 100 - 256 / (PART_BYTES + 256)))
        if dram >= MIN_DRAM and dram * free / 100 >= min(longest * PART_BYTES * 5 / 4, kept):
            return dram + -dram % 4096, free
    raise ValueError(f"{blocks} blocks of {PART_BYTES} bytes are too few for a server")
