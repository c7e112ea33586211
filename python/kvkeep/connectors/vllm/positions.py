"""How the attention layers of vLLM treat late positions, which a request could only reach by computing all earlier ones.

A position enters a layer through a table of rotations, a temperature, and a window or chunk, so the probe reads these.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch

from kvkeep import _native

from ..comparison import PROBE_TOKENS, Sketch
from ..identity import digest_of

TOLERANCE = 0.004
"""These values are rounded only once, whatever the types of weights and KV cache."""
_ROWS = 2
"""Positions before each length."""
_TEMPERATURES = ("_get_attn_scale", "_get_llama_4_attn_scale")
_SPANS = ("sliding_window", "attention_chunk_size")

_Values = dict[tuple[str, str], list[list[float]]]
"""By kind and layer, a row for each length."""


class PositionProbe(NamedTuple):
    """The arguments of `Comparison.with_probe`."""

    note: str
    early: Sketch
    late: dict[int, Sketch]


def probe_positions(call: Callable[..., list[_Values]], context: int) -> PositionProbe:
    """`call`: vLLM's `collective_rpc`."""
    lengths = [PROBE_TOKENS, *_native._late_lengths(context)]
    values = {key: rows for found in call(_values_of_worker, args=(lengths,)) for key, rows in found.items()}
    kinds: dict[str, list[torch.Tensor]] = {}
    for (kind, _), rows in sorted(values.items()):
        kinds.setdefault(kind, []).append(torch.tensor(rows, dtype=torch.float32))
    bands = [torch.cat(layers, dim=1) for layers in kinds.values()] or [torch.zeros(len(lengths), 1)]
    sketches = {length: Sketch.of([band[n] for band in bands]) for n, length in enumerate(lengths)}
    # A release of vLLM that keeps these values elsewhere gets other notes instead of a mismatch.
    structure = digest_of({key: len(rows[0]) for key, rows in values.items()})
    return PositionProbe(f"positions 1, {structure[:8]}", sketches.pop(PROBE_TOKENS), sketches)


def _values_of_worker(worker: Any, lengths: list[int]) -> _Values:
    positions = torch.tensor([length - 1 - row for length in lengths for row in range(_ROWS)], device="cpu")
    layers = worker.vllm_config.compilation_config.static_forward_context.values()
    attention = {id(layer) for layer in layers if hasattr(layer, "get_attn_backend")}
    return {
        (kind, f"{name}.{number}"): rows.float().reshape(len(lengths), -1).tolist()
        for name, module in worker.get_model().named_modules()
        if any(id(child) in attention for child in module.children())
        for number, (kind, rows) in enumerate(_values_of_layer(module, positions))
    }


def _values_of_layer(layer: torch.nn.Module, positions: torch.Tensor) -> Iterator[tuple[str, torch.Tensor]]:
    for child in layer.children():
        table = getattr(child, "cos_sin_cache", None)
        if isinstance(table, torch.Tensor) and table.is_floating_point() and not table.is_meta and table.numel():
            # An index beyond the table would be fatal on a GPU.
            yield "rotations", table[positions.clamp(max=len(table) - 1)]
        for name in _SPANS:
            if isinstance(span := getattr(child, name, ""), int | None):
                # As a digest, a change by one token is as visible as any other.
                digest = torch.tensor(list(hashlib.sha256(str(span).encode()).digest()), device="cpu") - 128
                yield "spans", digest.repeat(len(positions), 1)
    for name in _TEMPERATURES:
        # Most models lack the method, or the settings that it reads.
        with contextlib.suppress(AttributeError, TypeError, RuntimeError):
            yield "temperatures", getattr(layer, name)(positions).reshape(len(positions), -1)
