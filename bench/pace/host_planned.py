"""Gives `kvkeep plan` the requests and the hardware of a row of the host."""

from __future__ import annotations

from figures.host import CODEC_RATIO

from . import planned
from .host_rows import HARDWARE, Contender, Row
from .host_traffic import Turn


def throughput(row: Row, contender: Contender, seed: int) -> float:
    """Returns the requests per second that the planner predicts for KVKeep at the peak.

    A plan ends with its last answer, while the engines run empty. The host's clients go on sending, so this takes the
    time that the peak's requests add to a plan of the ramp alone.
    """
    turns = row.traffic.draw(seed, 2 * row.requests)
    ramp = _seconds(row, contender, turns.warm_up, turns.timed[: row.ramp])
    whole = _seconds(row, contender, turns.warm_up, turns.timed[: row.ramp + row.peak])
    return row.peak / (whole - ramp)


def _seconds(row: Row, contender: Contender, warm_up: list[Turn], timed: list[Turn]) -> float:
    requests = [
        {
            "session": turn.session,
            "hash_ids": turn.chunks,
            "input_length": turn.prompt_tokens,
            "output_length": turn.answer_tokens,
        }
        for turn in warm_up + timed
    ]
    settings = planned.settings_for(row.model, HARDWARE, row.capacity) | {
        "engines": row.engines,
        "nodes": 1,
        "engine.block": row.model.block_tokens,
        "engine.clients": contender.clients(row) // row.engines,
        "routing.sticky": "0%" if contender.router == "least-loaded" else "100%",
        "codec.ratio": CODEC_RATIO,
        "warmup": (len(warm_up) + 0.5) / len(requests),
    }
    return planned.plan(requests, settings)["duration"]
