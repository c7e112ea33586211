"""Time to first token of a conversation of 4,096 tokens behind the gateway, after a restart of vLLM, gateway and server.

  PROFILE=release ops/dev/run --script bench/engines/bench_gateway.py [--rounds 3]

The lower bound is a hit in vLLM's own cache, plus the time in which the disk delivers the bytes. Two conversations continue: the first
one with the first request that the restarted programs get.
"""

import argparse
import mmap
import os
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

from behind_gateway import Deployment, eventually, rooms

TOKEN_BYTES = 30 * 2 * 192 * 4
BLOCK_TOKENS = 128
CONTEXT = 4608
IDLE_SECONDS = 3
"""Between the start and the first request. The engine finishes its probe in this time."""


def first_token(client: Any, **options: object) -> tuple[float, Any]:
    """Returns the seconds until the first text, and the response."""
    started = time.monotonic()
    seconds = None
    for event in client.responses.create(model="smol", temperature=0, max_output_tokens=4, stream=True, **options):
        if event.type == "response.output_text.delta":
            seconds = seconds or time.monotonic() - started
    assert seconds, "the response has no text"
    return seconds, event.response


def read_seconds(path: Path) -> float:
    file = os.open(path, os.O_RDONLY | os.O_DIRECT)
    buffer = mmap.mmap(-1, 8 << 20)
    started = time.monotonic()
    while os.readv(file, [buffer]):
        pass
    os.close(file)
    return time.monotonic() - started


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=3)
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory() as name, Deployment(Path(name)) as deployment:
        deployment.restart(context=CONTEXT)
        client = deployment.client
        plain = Path(name, "bytes")
        roots = []
        for house in "AB":
            computed, root = first_token(client, input=f"House {house}. {rooms(355)} Where is room 7?")
            blocks = root.usage.input_tokens // BLOCK_TOKENS
            session = f"conv_{root.id[5:37]}"
            eventually(lambda n=blocks, id=session: [s["blocks"] for s in deployment.kv_sessions(id)] >= [n], 120)
            print(f"{root.usage.input_tokens} tokens, computed in {computed:.2f} s", flush=True)
            roots.append(root)
        plain.write_bytes(os.urandom(blocks * BLOCK_TOKENS * TOKEN_BYTES))
        os.sync()
        ratios: dict[str, list[tuple[float, float]]] = {"first": [], "second": []}
        for _ in range(rounds):
            deployment.restart(context=CONTEXT)
            time.sleep(IDLE_SECONDS)
            for which, root in zip(ratios, roots, strict=True):
                options = {"previous_response_id": root.id, "store": False}
                times, responses = zip(
                    *(first_token(client, input=f"And room {n}?", **options) for n in range(1, 7)), strict=True
                )
                [cached] = {response.usage.input_tokens_details.cached_tokens for response in responses}
                restored = times[0]
                own = statistics.median(times[1:])
                read = read_seconds(plain)
                ratios[which].append(((restored - read) / own, restored / computed))
                print(
                    f"{which}: {cached} cached, restored {restored:.3f} s, own cache {own:.3f} s, reading {read:.3f} s",
                    flush=True,
                )
        for which, found in ratios.items():
            to_own, to_computed = map(statistics.median, zip(*found, strict=True))
            print(
                f"{which} conversation: {to_own:.2f} times a hit in the own cache, plus the reading; {to_computed:.3f} times computing"
            )


if __name__ == "__main__":
    main()
