#!/usr/bin/env python3
"""Measures by how much the probe of llama-server differs through rounding alone, and through changes (docs/concepts/identity.md).

ops/dev/run --script bench/gateway/bench_llama_probe.py [MODEL ...]
"""

import re
import sys
import tempfile
from pathlib import Path

from llama_stack import Stack
from probe_changes import FLAGS, ROUNDING, TEMPERATURE, WINDOW, YARN, write_model

ROTATIONS = [f"{YARN} {context}" for context in (40960, 32768, 8192)]
SERIES = [
    ("SmolLM2", "", ROTATIONS),
    ("SmolLM2", "--flash-attn off", ROTATIONS[:2]),
    ("SmolLM2", "-ctk q8_0 -ctv q8_0", ROTATIONS[:2]),
    ("plain", "", ROTATIONS),
    ("plain", "--flash-attn off", ROTATIONS[:2]),
    ("plain", "-ctk q4_0 -ctv q4_0", ROTATIONS[:2]),
    ("mrope", "", ROTATIONS[:2]),
    ("hybrid", "", ROTATIONS[:2]),
    ("window", "", [f"{WINDOW}{tokens}" for tokens in (1024, 512, 768, 2048)]),
    ("temperature", "", [f"{TEMPERATURE}{tokens}" for tokens in (4096, 2048, 1024)]),
]
"""A model, its flags, and settings of which the first is the reference."""


def distances(stack: Stack) -> tuple[str, ...]:
    """Returns the namespace, and the distances of the short probe and of the worst late one."""
    stack.wait_for_log("the KV cache is in namespace")
    found = re.search(r"in namespace (\S+), .* within (\S+), and within (\S+)", stack.gateway.log())
    assert found, stack.gateway.log()
    return found.groups()


def main() -> None:
    print("| model | change | short probe | late positions |\n|---|---|---:|---:|")
    for kind, more, (reference, *changes) in SERIES:
        if kind not in (sys.argv[1:] or [kind]):
            continue
        with tempfile.TemporaryDirectory() as folder:
            model = None if kind == "SmolLM2" else write_model(Path(folder), kind)
            with Stack(model, f"{FLAGS} {more} {reference}".split(), ["--probe-tolerance", "1"]) as stack:
                first, *_ = distances(stack)
                for change in [*ROUNDING, *changes]:
                    stack.gateway.kill()
                    stack.engine.flags = f"{FLAGS} {more} {reference if change in ROUNDING else ''} {change}".split()
                    stack.engine.restart()
                    stack.gateway = stack.add_gateway("--probe-tolerance", "1")
                    name, *found = distances(stack)
                    figures = " | ".join(found) if name == first else "another namespace |"
                    print(f"| {kind} {more} | {change} | {figures} |", flush=True)


if __name__ == "__main__":
    main()
