"""The commands of `make bench`, and how to read the JSON that each writes."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

Rounds = Iterator[tuple[str, list[dict[str, Any]]]]
"""The name of each case, and its figures in every round."""

L2_CASES = [(size, rounds) for rounds in (5, 30) for size in ("256KiB", "2MiB", "32MiB")]
INTERFACES = ("vLLM", "SGLang", "LMCache")
DEVICE_CASES = (("1MiB", "random", 256), ("16KiB", "random", 128), ("4KiB", "random", 128), ("4KiB", "prompt", 128))
TRACES = {"chat": "mooncake_chat", "agents": "agentic_coding"}
WORKLOADS = ("chat", "documents", "agents")
SCRIPT = "ops/dev/run --script"
PEERS_VENV = "target/peers-venv"
PATHS = (
    "memcpy,shm_copy,raw_tcp,raw_tls,region_get,region_put,port_get,port_put,port_get_tls,port_put_tls,"
    "mooncake_shm_agent,mooncake_tcp,redis"
)


@dataclass(frozen=True)
class Part:
    name: str
    command: str
    """For a shell in the repository."""
    read: Callable[[Any], Rounds]
    whole: str = ""
    """Further flags of the published run."""
    quick: str = ""
    """Those of `--quick` instead."""
    is_offline: bool = True
    """It installs nothing, and can run with only a loopback interface."""


def report(*figures: str) -> Callable[[Any], Rounds]:
    """Reads these figures from a comparison of kvkeep-bench, without the cases that have failed."""

    def read(output: Any) -> Rounds:
        for case in output["cases"]:
            if all(case["samples"]):
                yield case["name"], [{key: each[key] for key in figures if key in each} for each in case["samples"]]

    return read


def pairs(output: Any) -> Rounds:
    [stores] = output.values()
    yield from stores.items()


def pooling(output: Any) -> Rounds:
    for case in output["cases"].values():
        yield f"{case['trace']}, {case['nodes']}", [case]


def codecs(output: Any) -> Rounds:
    for case in output["codecs"]:
        if case["data"] != "synthetic":
            yield f"{case['codec']} {case['isa']}", [case]


def _parts() -> Iterator[Part]:
    speed = report("gb_per_s")
    once = "--quick --pairs 1"
    short = "--mib 128 --rounds 5 --window-ms 20"
    for size, rounds in L2_CASES:
        command = f"{SCRIPT} bench/engines/bench_lmcache.py --only {size}-{rounds}"
        yield Part(f"l2-{size}-{rounds}", command, pairs, quick=once)
    for name in INTERFACES:
        yield Part(f"full-{name}", f"{SCRIPT} bench/engines/bench_interfaces.py --only {name}", pairs, quick=once)
    command = f"kvkeep-bench peers --python {PEERS_VENV}/bin/python --paths {PATHS} --only ours,reference,peer"
    yield Part("transports", command, speed, "--window-ms 200", "--quick --rounds 1 --window-ms 20")
    for size, order, mib in DEVICE_CASES:
        command = f"kvkeep-bench device --part-bytes {size} --order {order}"
        yield Part(f"nvme-{size}-{order}", command, speed, f"--mib {mib} --window-ms 300", short)
    yield Part("cluster", "kvkeep-bench cluster --only speed --rounds 9", report("gb_per_s", "p50_us", "p99_us"))
    yield Part("encryption", "kvkeep-bench encryption", speed, "--mib 256 --window-ms 300", short)
    dump = f"{SCRIPT} bench/engines/dump_kv.py HuggingFaceTB/SmolLM2-135M-Instruct target/smollm2.kv"
    yield Part("codecs", f"{dump} && kvkeep-bench codec --data target/smollm2.kv", codecs, quick="--bytes 8MiB")
    # The rest counts hits, and depends little on a quiet machine.
    command = f'{SCRIPT} tests/network/scenarios.py --traces "$KVKEEP_TRACES" pooling'
    yield Part("pooling", command, pooling, quick="chat 3", is_offline=False)
    hits = report("token_hit_pct")
    sources = {f"trace-{name}": f'--trace "$KVKEEP_TRACES"/{file}.jsonl.zst' for name, file in TRACES.items()}
    for name, source in (sources | {f"generated-{name}": f"--workload {name}" for name in WORKLOADS}).items():
        yield Part(f"eviction-{name}", f"kvkeep-bench policy {source}", hits, quick="--limit 200")
    yield Part("eviction-start", "kvkeep-bench policy --workload chat --limit 3000", hits)
    for name, source in sources.items():
        command = f"kvkeep-bench policy {source} --policies sage --hints end,due:2"
        yield Part(f"hints-{name}", command, hits, quick="--limit 200")


PARTS = list(_parts())
