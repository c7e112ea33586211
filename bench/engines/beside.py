"""Compares KVKeep with vLLM's own offloading and with LMCache. All have the same requests, DRAM and disk space.

    PROFILE=release ops/dev/run --script bench/engines/bench.py beside                          all stores, four pieces of the trace, then with enough disk space (45 minutes)
    KVKEEP_BESIDE=kvkeep,native PROFILE=release ops/dev/run --script bench/engines/bench.py beside      some stores, the first 30 requests of the first piece

The requests are those of coding agents (agentic_coding.jsonl.zst in KVKEEP_TRACES), shortened to 1/16, so that a block of the trace is a block
of the engine. In 100 requests, evictions depend much on chance, so there are four pieces, two hours apart. vLLM's `fs` tier has no limit, so there is a second comparison without
evictions.
"""

from __future__ import annotations

import json
import math
import os
import random
import shutil
import statistics
import subprocess
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path

from harness import BLOCK, ENVIRONMENT, VOCABULARY, Engine, Server, connector, wait_until
from public_traces import public_trace

HOURS, BEFORE, REQUESTS = (1, 3, 5, 7), 0, 100
"""Start times of the pieces in the trace, and of one that is only used for statistics; the requests per piece."""
TRACE_BLOCK = 512
SHARED_BLOCKS = 24
"""Blocks of the system prompt, which all sessions share. The trace does not show this."""
RAW = Path(__file__).resolve().parents[2] / "target" / "engines"
"""File with the results of each request and the counters of the server, to find reasons."""
AT_ONCE = 2
DRAM_SHARE, DISK_SHARE, AMPLE_DISK_SHARE = 1 / 3, 1 / 2, 5 / 4
"""Shares of all different blocks."""
MIB = 1 << 20


@dataclass(frozen=True)
class Model:
    name: str | Path
    dtype: str
    kv_bytes_per_token: int
    max_prompt_tokens: int
    """Sessions with a longer prompt are left out."""

    @property
    def engine_blocks(self) -> int:
        """Size of the engine's own cache: two of the longest prompts."""
        return AT_ONCE * self.max_prompt_tokens // BLOCK + 64


MODEL = Model("small", "bfloat16", 8192, 8192)


@dataclass(frozen=True)
class Workload:
    model: Model
    source: str
    requests: list[dict]
    sessions: int
    unique_blocks: int
    disk_share: float = DISK_SHARE
    restarts: int = 0
    """How often the engine is killed and started again, after equal numbers of requests."""

    @property
    def dram_bytes(self) -> int:
        return self._part(DRAM_SHARE)

    @property
    def disk_bytes(self) -> int:
        return self._part(self.disk_share)

    def _part(self, share: float) -> int:
        return int(share * self.unique_blocks * BLOCK * self.model.kv_bytes_per_token) // (2 * MIB) * 2 * MIB

    def describe(self) -> dict:
        lengths = sorted(len(r["prompt"]) for r in self.requests)
        return {
            "source": self.source,
            "requests": len(self.requests),
            "sessions": self.sessions,
            "prompt_tokens": sum(lengths),
            "prompt_tokens_median": lengths[len(lengths) // 2],
            "max_prompt_tokens": lengths[-1],
            "generated_tokens": sum(r["max_tokens"] for r in self.requests),
            "unique_bytes": self.unique_blocks * BLOCK * self.model.kv_bytes_per_token,
            "engine_bytes": self.model.engine_blocks * BLOCK * self.model.kv_bytes_per_token,
            "dram_bytes": self.dram_bytes,
            "disk_bytes": self.disk_bytes,
            "at_once": AT_ONCE,
        }


def workloads(hours: tuple[int, ...], model: Model = MODEL, requests: int = REQUESTS) -> list[Workload]:
    pieces = zip(hours, _of_trace(hours, model.max_prompt_tokens * TRACE_BLOCK // BLOCK), strict=True)
    return [_workload(model, f"agentic_coding, hour {hour}", rows[:requests]) for hour, rows in pieces]


def _workload(model: Model, source: str, rows: list[dict]) -> Workload:
    requests = []
    for row in rows:
        tokens = [token for index, block in enumerate(row["blocks"]) for token in _tokens(index, block)]
        # If a prompt has only full blocks, some stores compute the last block again, and others the last token, with other rounding.
        length = row["length"] - (row["length"] % BLOCK == 0)
        requests.append({"prompt": tokens[:length], "max_tokens": row["generated"], "session": row["session"]})
    different = {
        b if n >= SHARED_BLOCKS else n - SHARED_BLOCKS for row in rows for n, b in enumerate(row["blocks"][:-1])
    }
    return Workload(model, source, requests, len({r["session"] for r in requests}), len(different))


def _tokens(index: int, block: int) -> list[int]:
    rng = random.Random(f"shared {index}" if index < SHARED_BLOCKS else f"block {block}")
    return [rng.randrange(16, VOCABULARY - 16) for _ in range(BLOCK)]


def _of_trace(hours: tuple[int, ...], max_tokens: int) -> list[list[dict]]:
    text = subprocess.run(["zstd", "-dc", public_trace("agentic_coding")], capture_output=True, check=True, text=True).stdout
    all_rows = [json.loads(line) for line in text.splitlines()]
    longest: dict[int, int] = {}
    for row in all_rows:
        longest[row["session"]] = max(longest.get(row["session"], 0), row["input_length"])
    rows = [row for row in all_rows if longest[row["session"]] <= max_tokens]
    pieces = ([row for row in rows if row["timestamp"] >= hour * 3_600_000] for hour in hours)
    return [[_scaled(row) for row in piece] for piece in pieces]


def _scaled(row: dict) -> dict:
    scale = TRACE_BLOCK // BLOCK
    return {
        "session": row["session"],
        "blocks": row["hash_ids"],
        "length": row["input_length"] // scale,
        "generated": min(32, max(16, row["output_length"] // scale)),
    }


@dataclass
class Subject:
    """A store with the configuration of its engine and its folder."""

    what: str
    kv: dict | None
    folder: Path
    environment: dict = field(default_factory=dict)
    settings: dict = field(default_factory=dict)
    server: Server | None = None
    learned: Path | None = None
    """File for the statistics of its policy."""


def kvkeep(w: Workload, folder: Path, **environment: str) -> Subject:
    server = Server(folder / "kvkeep", dram=str(w.dram_bytes), nvme=str(w.disk_bytes), **environment).start()
    return Subject("KVKeep", connector(server.endpoint), folder, server=server)


def kvkeep_lru(w: Workload, folder: Path) -> Subject:
    """KVKeep with the policy `lru`. In a short run, `sage` has little time to learn."""
    subject = kvkeep(w, folder, KVKEEP_POLICY="lru")
    subject.what += ' with `policy = "lru"`'
    return subject


def kvkeep_learned(w: Workload, folder: Path) -> Subject:
    """KVKeep without blocks, but with the statistics of earlier pieces."""
    learned, data = folder.parent / "learned-policy", folder / "kvkeep"
    if learned.exists():
        data.mkdir()
        shutil.copy(learned, data / "policy")
    subject = kvkeep(w, folder)
    subject.what += " with saved statistics"
    subject.learned = learned
    return subject


def native(w: Workload, folder: Path) -> Subject:
    tiers = {
        "spec_name": "CpuOffloadingSpec",
        "spec_module_path": "cpu_offload",
        "cpu_bytes_to_use": w.dram_bytes,
        "secondary_tiers": [{"type": "fs", "root_dir": str(folder / "files")}],
    }
    kv = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": tiers}
    return Subject("vLLM's OffloadingConnector with `fs` tier (a)", kv, folder)


def lmcache(w: Workload, folder: Path, chunk: int = 256) -> Subject:
    kv = {
        "kv_connector": "LMCacheConnectorV1",
        "kv_connector_module_path": "cpu_lmcache",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
    }
    environment = {
        "LMCACHE_CHUNK_SIZE": str(chunk),
        "LMCACHE_LOCAL_CPU": "True",
        "LMCACHE_MAX_LOCAL_CPU_SIZE": str(w.dram_bytes / 2**30),
        "LMCACHE_LOCAL_DISK": f"file://{folder}/files/",
        "LMCACHE_MAX_LOCAL_DISK_SIZE": str(w.disk_bytes / 2**30),
        # With direct I/O, the page cache is no additional DRAM.
        "LMCACHE_EXTRA_CONFIG": json.dumps({"use_odirect": True}),
        "LMCACHE_TRACK_USAGE": "false",
        "PYTHONPATH": os.pathsep.join([str(ENVIRONMENT / "in_process"), os.environ["PYTHONPATH"]]),
    }
    what = f"LMCache, chunks of {chunk} tokens (b)"
    return Subject(what, kv, folder, environment, {"disable_hybrid_kv_cache_manager": True})


def lmcache_fine(w: Workload, folder: Path) -> Subject:
    return lmcache(w, folder, BLOCK)


def none(w: Workload, folder: Path) -> Subject:
    return Subject("no store", None, folder)


SUBJECTS = {
    "kvkeep": kvkeep,
    "kvkeep_learned": kvkeep_learned,
    "kvkeep_lru": kvkeep_lru,
    "native": native,
    "lmcache": lmcache,
    "lmcache_fine": lmcache_fine,
    "none": none,
}
TIGHT_ONLY = {"kvkeep_learned", "kvkeep_lru"}
"""Stores that only differ in evictions. They are left out if nothing is evicted."""


# Measurement.


def measure(w: Workload, name: str, root: Path) -> dict:
    """Runs one engine with one store."""
    folder = root / name
    folder.mkdir()
    subject = SUBJECTS[name](w, folder)
    (folder / "files").mkdir()
    engine = Engine(
        w.model.name,
        subject.kv,
        log=root / f"{name}.log",
        environment=subject.environment,
        num_gpu_blocks_override=w.model.engine_blocks,
        max_model_len=w.model.max_prompt_tokens + 64,
        dtype=w.model.dtype,
        max_num_batched_tokens=512,
        **subject.settings,
    )
    try:
        load, per_life = os.getloadavg()[0], math.ceil(len(w.requests) / (w.restarts + 1))
        lives = []
        for first in range(0, len(w.requests), per_life):
            if lives:
                engine.kill()
            lives.append(_start_and_replay(engine, subject, w.requests[first : first + per_life]))
        result = {
            "what": subject.what,
            "seconds": round(sum(life["seconds"] for life in lives), 1),
            "prompt_tokens": sum(len(r["prompt"]) for r in w.requests),
            "outputs": [output for life in lives for output in life["outputs"]],
            "disk_bytes_written": sum(life["written"] for life in lives),
            "disk_bytes_used": sum(f.stat().st_blocks * 512 for f in folder.rglob("*") if f.is_file()),
            "cpu_seconds": {name: sum(life["used"][name] for life in lives) for name in lives[0]["used"]},
            "load_average": [round(load, 1), round(os.getloadavg()[0], 1)],
        }
        if subject.server:
            result["counters"] = _counters(engine, subject.server)
        if subject.learned:
            subject.server.stop()
            shutil.copy(subject.server.folder / "policy", subject.learned)
        return result
    finally:
        engine.close()
        if subject.server:
            subject.server.close()
        shutil.rmtree(folder, ignore_errors=True)


def _start_and_replay(engine: Engine, subject: Subject, requests: list[dict]) -> dict:
    engine.start()
    if subject.server:
        engine.warm_up()
    engine.generate(requests[0]["prompt"][-200:], 8)
    engine.reset()
    before = _written(engine, subject)
    processes = {"engine": engine} | ({"kvkeepd": subject.server} if subject.server else {})
    used = {name: -process.cpu_seconds() for name, process in processes.items()}
    said = engine.replay(requests, AT_ONCE)
    used = {name: round(used[name] + process.cpu_seconds(), 1) for name, process in processes.items()}
    return said | {"used": used, "written": _settled(engine, subject) - before}


def _figures(runs: list[dict]) -> dict:
    """Returns the results of all requests in these runs. Disk use is the maximum, other bytes and seconds are sums."""
    outputs = [o for run in runs for o in run["outputs"]]
    first = [o["first_token_seconds"] for o in outputs]
    between = [s for o in outputs for s in o["between_seconds"]]
    return {
        "hit_share": round(sum(o["cached"] for o in outputs) / sum(run["prompt_tokens"] for run in runs), 4),
        "ttft_ms": {"p50": _ms(first, 50), "p95": _ms(first, 95), "mean": round(1e3 * statistics.mean(first), 1)},
        "between_tokens_ms": {"p50": _ms(between, 50), "p99": _ms(between, 99)},
        "seconds": round(sum(run["seconds"] for run in runs), 1),
        "disk_bytes_written": sum(run["disk_bytes_written"] for run in runs),
        "disk_bytes_used": max(run["disk_bytes_used"] for run in runs),
        "cpu_seconds": round(sum(sum(run["cpu_seconds"].values()) for run in runs), 1),
    }


def _ms(seconds: list[float], percent: int) -> float:
    return round(1e3 * statistics.quantiles(seconds, n=100, method="inclusive")[percent - 1], 1)


def _written(engine: Engine, subject: Subject) -> int:
    return engine.disk_bytes_written() + (subject.server.disk_bytes_written() if subject.server else 0)


def _settled(engine: Engine, subject: Subject) -> int:
    """Waits until nothing is written for a second and a half, and returns the number of written bytes."""
    seen = []

    def still() -> bool:
        seen.append(_written(engine, subject))
        return len(seen) > 3 and seen[-1] - seen[-4] < MIB

    wait_until(still, 60, "nothing is written any more", every=0.5)
    return seen[-1]


def _counters(engine: Engine, server: Server) -> dict:
    """Returns the counters of the server and the connector."""
    said = {k: v for k, v in engine.metrics().items() if k.startswith("vllm:kvkeep_")}
    out = {k: {"count": v["count"], "sum": round(v["sum"], 4)} if isinstance(v, dict) else v for k, v in said.items()}
    status = server.status()["counters"]
    return out | {k: v for k, v in status.items() if v and isinstance(v, (int, float))}


def compare(title: str, pieces: list[Workload], names: list[str], root: Path) -> dict:
    """Runs each store with each piece. The order of the stores changes from piece to piece."""
    runs: dict[str, list[dict]] = {name: [] for name in names}
    for n, w in enumerate(pieces):
        print(f"{title}: {w.describe()}", flush=True)
        for name in reversed(names) if n % 2 else names:
            runs[name].append(measure(w, name, root))
            print(name, _figures(runs[name][-1:]), flush=True)
    RAW.mkdir(parents=True, exist_ok=True)
    (RAW / f"beside-{title}.json").write_text(json.dumps(runs))
    return {"pieces": [w.describe() for w in pieces], "subjects": _summary(runs)}


def _summary(runs: dict[str, list[dict]]) -> dict:
    names = list(runs)
    reference = runs["none" if "none" in runs else names[0]]
    subjects = {}
    for name, of in runs.items():
        same = [
            a["tokens"] == b["tokens"]
            for run, other in zip(of, reference, strict=True)
            for a, b in zip(run["outputs"], other["outputs"], strict=True)
        ]
        subjects[name] = {
            "what": of[0]["what"],
            "tokens_identical_share": round(sum(same) / len(same), 4),
            "all": _figures(of),
            "runs": [_figures([run]) | {"load_average": run["load_average"]} for run in of],
        }
    return subjects


def beside(root: Path) -> dict:
    pieces, asked = workloads(HOURS), os.environ.get("KVKEEP_BESIDE", "")
    if asked:
        some = replace(pieces[0], requests=pieces[0].requests[:30])
        compare("some", [some], asked.split(","), root)
        sys.exit(f"engines: beside: only some of it: nothing is written but {RAW}/beside-some.json")
    measure(workloads((BEFORE,))[0], "kvkeep_learned", root)
    ample = replace(pieces[-1], disk_share=AMPLE_DISK_SHARE)
    return {
        "model": MODEL.name,
        "tight": compare("tight", pieces, list(SUBJECTS), root),
        "ample": compare("ample", [ample, ample], [n for n in SUBJECTS if n not in TIGHT_ONLY], root),
    }
