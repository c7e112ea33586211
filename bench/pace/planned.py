"""Compares `kvkeep plan` with the recorded run of `make bench-pace`. The planner gets its requests and its hardware."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator, Mapping
from typing import Any

from figures import results, simulated
from figures.curves import comparisons
from figures.markdown import table
from testbed import program

from .specs import ANSWER, MODELS, Capacity, Hardware, Model
from .stores import Store
from .workloads import CHAT, CLIENTS, DOCUMENTS, NO_REUSE, REQUESTS, Requests, Trace

SIDES = {Store.KVKEEP: "", Store.NONE: "without.", Store.OFFLOADING: "offloading."}
TOLERANCE = 0.15
Difference = tuple[str, str, float, float]
"""The store, the case, and the planner's relative errors of the mean first token and of the throughput."""


def plan(rows: list[dict[str, Any]], settings: Mapping[str, object], *flags: str) -> dict[str, float]:
    """Returns the figures of a plan for these requests."""
    trace = "\n".join(json.dumps(row | {"time_ms": 200 * number}) for number, row in enumerate(rows))
    command = [str(program("kvkeep-bench")), "plan", "--trace=-", "--json=-", "--sample=1%", *flags]
    command += [f"--set={name}={value}" for name, value in settings.items()]
    done = subprocess.run(command, input=trace, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(done.stderr)
    return {figure["name"]: figure["value"] for figure in json.loads(done.stdout)["figures"]}


def settings_for(model: Model, hardware: Hardware, capacity: Capacity) -> dict[str, object]:
    token_bytes = model.token_bytes * model.ranks
    attention_seconds = 4 * model.layers * model.attention_heads * model.HEAD_SIZE / model.FLOPS
    return {
        "model.token_bytes": token_bytes,
        "model.active_parameters": model.name,
        "model.doubles_at": model.token_seconds / attention_seconds,
        "gpu.bandwidth": model.MEMORY_RATE,
        "gpu.link": hardware.to_gpu,
        "engines": 1,
        "engine.gpus": model.ranks,
        "engine.prefill": 1 / model.token_seconds,
        "engine.step": model.step_seconds,
        "engine.cache": capacity.gpu * token_bytes,
        "dram": capacity.dram * token_bytes,
        "nvme": capacity.disk * token_bytes,
        "nvme.read": hardware.disk_read,
        "nvme.write": hardware.disk_write,
    }


def _plans(model: Model, trace: Trace, working_set: float) -> Iterator[dict[str, float]]:
    """Yields a plan for each number of clients. All earlier requests are its warm-up."""
    capacity = Capacity().divided(8)
    requests = Requests(trace, int(working_set * capacity.dram), REQUESTS)
    rows: list[dict[str, Any]] = [{"prompt": each, "session": n} for n, each in enumerate(requests.contexts) if each]
    for clients in CLIENTS:
        contexts = list(requests.contexts)
        for number, question, tokens in requests.draw():
            prompt = contexts[number] + question
            rows.append({"prompt": prompt, "output_length": tokens, "session": number if trace.grows else len(rows)})
            if trace.grows:
                contexts[number] = prompt + [ANSWER] * tokens
        load = {"engine.clients": clients, "warmup": 1 - (REQUESTS - 0.5) / len(rows)}
        yield plan(rows, settings_for(model, Hardware(), capacity) | load)


def differences(result: results.Result) -> Iterator[Difference]:
    """Compares the first seed of each workload in bf16."""
    traces = {trace.name: trace for trace in (CHAT, DOCUMENTS, NO_REUSE)}
    for model, run in zip(MODELS.values(), result["models"], strict=True):
        if (result["requests"], run["clients"]) != (REQUESTS, list(CLIENTS)):
            raise results.BenchError("the recorded run has other requests than this benchmark: run `make bench-pace`")
        for found in comparisons(curve for curve in run["curves"] if curve["trace"] in traces):
            for at, figures in enumerate(_plans(model, traces[found.trace], found.working_set)):
                for store, side in SIDES.items():
                    # Beyond DRAM, vLLM's offloading has its tier `fs`, which the planner leaves out.
                    if found.of(store) and (store is not Store.OFFLOADING or found.working_set < 1):
                        curve = found.fastest(store).curves[0]
                        first_token = figures[f"{side}ttft_mean"] * 1e3 / curve["mean_ms"][at]
                        throughput = figures[f"{side}throughput"] / curve["requests_per_s"][at]
                        case = f"{model.name}, {found.name}, {CLIENTS[at]} clients"
                        yield store, case, first_token - 1, throughput - 1


def _range(errors: list[float]) -> str:
    return f"{100 * min(errors):+.0f} to {100 * max(errors):+.0f} %"


def summary(found: list[Difference]) -> list[list[str]]:
    """Returns the rows of `simulated.planner_errors`."""
    rows = []
    for store in SIDES:
        waits = [row[2] for row in found if row[0] == store]
        rates = [row[3] for row in found if row[0] == store]
        close = sum(abs(error) <= TOLERANCE for error in waits)
        rows.append([str(store), _range(waits), f"{close} of {len(waits)}", _range(rates)])
    return rows


def report() -> str:
    found = sorted(differences(results.read(results.path(results.ROOT, results.SIMULATED))))
    cases = ([store, case, *(f"{error:+.0%}" for error in errors)] for store, case, *errors in found)
    head = ["store", "case", "mean first token", "requests per second"]
    return f"{table(head, cases)}\n\n{simulated.planner_errors(summary(found))}"
