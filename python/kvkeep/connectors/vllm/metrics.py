"""Counters and histograms of the connector, for vLLM's periodic log line and for Prometheus."""

from __future__ import annotations

from typing import Any

from prometheus_client import Counter, Histogram
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorPromMetrics, KVConnectorStats

from ..._deprecated import VLLM_METRICS

COUNTERS = {
    "lookups": "Prompts that were looked up.",
    "lookup_late": "Lookups that a reachable server did not answer in time; the prompt was computed.",
    "lookup_unreachable": "Lookups while the server was unreachable or rejected this engine, or the weights were being read; the prompt was computed.",
    "lookup_throttled": "Lookups that an overloaded server refused; the prompt was computed.",
    "lookup_refused": "Lookups that the server refused as invalid.",
    "lookup_busy": "Prompts that were not looked up because too many lookups were running.",
    "lookup_hit_tokens": "Cached tokens of these prompts that the engine's own cache did not have.",
    "recomputed_by_advice": "Prompts that were computed although they are cached, because this is faster.",
    "unshared_requests": "Requests that were computed without a lookup: their adapter or images are unknown, the probe has not passed, or the configuration is not supported.",
    "uncached_requests": "Requests that arrived while the whole engine could not use the cache: it was not connected, had been reset, had failed its probe, or its configuration is not supported.",
    "resets": "Resets and changes of the weights, after which the engine shares no blocks until it is restarted.",
    "probe_mismatches": "Probes whose KV cache differs from that of the namespace; the engine neither loads nor saves.",
    "handovers": "Requests that found all blocks which a prefill engine had promised.",
    "handovers_lost": "Requests that did not find them in time; the missing tokens were computed.",
    "loads": "Requests whose KV was loaded.",
    "load_blocks": "Blocks loaded.",
    "load_bytes": "Bytes loaded.",
    "load_failures": "Loads that failed or were cut short; the missing tokens were computed.",
    "save_blocks": "Blocks that were saved or were stored already.",
    "save_bytes": "Bytes of these blocks.",
    "save_refused_blocks": "Blocks that the server refused or did not store in time.",
    "save_abandoned_blocks": "Blocks whose save was cancelled because the engine reused them.",
    "save_busy_blocks": "Blocks that were not saved because too many saves were running.",
    "save_repeated_blocks": "Refused or abandoned blocks that a later attempt has saved.",
    "unvouched_tokens": "Tokens that were not saved, because they depend on a load of another connector that failed or is not trusted.",
    "slow_steps": "Steps in which the connector used more than 5 ms of the scheduler's thread.",
    "errors": "Exceptions in the connector on the engine's threads. Each is a bug, and logged.",
    "sessions_appended": "Finished requests that were appended to their session.",
    "sessions_failed": "Finished requests that could not be appended to their session.",
    "sessions_incomplete": "Appended requests whose last blocks are not in their session; all token ids are.",
    "session_branches": "Requests that diverged from their durable session, whose former conversation was kept as a branch.",
    "session_branches_dropped": "Branches that were deleted because their session had too many.",
}
"""Descriptions of the counters by name. In Prometheus: `vllm:kvkeep_<name>_total`."""
HISTOGRAMS = {
    "lookup_seconds": (
        "Time from the start of a lookup to its result.",
        (0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1),
    ),
    "load_seconds": ("Duration of a load.", (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10)),
    "save_seconds": (
        "Duration of a save, until its blocks can be reused.",
        (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5),
    ),
    "save_wait_seconds": (
        "Time that steps waited for a save, because they reuse its blocks.",
        (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.11, 0.2, 0.5, 1),
    ),
    "scheduler_seconds": (
        "Time that the connector used in one step of the scheduler.",
        (0.00005, 0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.1),
    ),
}
"""Descriptions of the histograms by name, and their buckets in seconds. In Prometheus: `vllm:kvkeep_<name>`."""
_MAX_SAMPLES = 4096
"""Maximum number of samples per histogram between two collections."""


class Stats(KVConnectorStats):
    """Counts and samples since the last collection."""

    def count(self, name: str, n: float = 1) -> None:
        if n:
            self.data[name] = self.data.get(name, 0) + n

    def observe(self, name: str, seconds: float) -> None:
        samples = self.data.setdefault(name, [])
        if len(samples) < _MAX_SAMPLES:
            samples.append(seconds)

    def take(self) -> Stats | None:
        """Returns the counts and samples, and resets them."""
        if not self.data:
            return None
        taken, self.data = Stats(data=self.data), {}
        return taken

    def reset(self) -> None:
        self.data = {}

    def aggregate(self, other: KVConnectorStats) -> KVConnectorStats:
        for name, value in other.data.items():
            self.data[name] = self.data[name] + value if name in self.data else value
        return self

    def reduce(self) -> dict[str, int | float]:
        out: dict[str, int | float] = {}
        for name, value in self.data.items():
            if isinstance(value, list):
                ordered = sorted(value)
                out[f"{name} p50"] = round(ordered[len(ordered) // 2], 6)
                out[f"{name} max"] = round(ordered[-1], 6)
            else:
                out[name] = value
        return out

    def is_empty(self) -> bool:
        return not self.data


class PromMetrics(KVConnectorPromMetrics):
    """The metrics for Prometheus, per engine."""

    def __init__(self, vllm_config, metric_types, labelnames, per_engine_labelvalues):
        super().__init__(vllm_config, metric_types, labelnames, per_engine_labelvalues)
        self._metrics: dict[str, dict[int, Any]] = {}
        for name, text in COUNTERS.items():
            metric = metric_types[Counter](name=f"vllm:kvkeep_{name}", documentation=text, labelnames=labelnames)
            self._metrics[name] = self._per_engine(metric)
        for name, (text, buckets) in HISTOGRAMS.items():
            metric = metric_types[Histogram](
                name=f"vllm:kvkeep_{name}", documentation=text, labelnames=labelnames, buckets=buckets
            )
            self._metrics[name] = self._per_engine(metric)
        for new, old in VLLM_METRICS.items():
            if old not in self._metrics:
                kind, more = (Histogram, {"buckets": HISTOGRAMS[new][1]}) if new in HISTOGRAMS else (Counter, {})
                text = "Deprecated: see docs/operation/upgrading-old-releases.md."
                metric = metric_types[kind](name=f"vllm:kvkeep_{old}", documentation=text, labelnames=labelnames, **more)
                self._metrics[old] = self._per_engine(metric)

    def _per_engine(self, metric) -> dict[int, Any]:
        return {engine: metric.labels(*values) for engine, values in self.per_engine_labelvalues.items()}

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        deprecated = [(VLLM_METRICS[name], value) for name, value in transfer_stats_data.items() if name in VLLM_METRICS]
        for name, value in [*transfer_stats_data.items(), *deprecated]:
            metric = self._metrics.get(name, {}).get(engine_idx)
            if metric is None:
                continue
            if isinstance(value, list):
                for sample in value:
                    metric.observe(sample)
            else:
                metric.inc(value)
