"""The second line of defence: compares a KV cache that the engine has computed with one that is stored under the same
identity. They differ if something has changed that the identity does not cover (docs/identity.md)."""

from __future__ import annotations

import base64
import hashlib
import logging
import math
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch

import kvkeep

from .binding import endpoint_of

PROBE_TOKENS = 32
"""The least length of the probe."""
MAX_BANDS = 20
"""Layers are compared in at most this many groups, so that a sketch fits into a note."""
_SUMS = 16
"""Sums per band. They estimate a difference to within about a third."""
_LARGEST = 1e30
"""Larger values count as this one, so that a norm fits into a float32."""
_TOLERANCES = {torch.float32: 0.005, torch.float16: 0.03, torch.bfloat16: 0.1}
_QUANTIZED_TOLERANCE = 0.25
_NOTE = "probe 1"
"""The number changes with the probe's tokens and with the format of a sketch."""


def probe_ids(count: int, vocabulary: int) -> list[int]:
    """Returns the token ids of the probe. They avoid both ends of the vocabulary, where the special tokens are."""
    first = min(1000, vocabulary // 4)
    return [first + n * 389 % max(1, min(997, vocabulary // 2)) for n in range(count)]


def tolerance_of(*dtypes: torch.dtype, quantized: bool = False) -> float:
    """Returns the relative difference that rounding cannot explain, for a computation with these types."""
    if quantized:
        return _QUANTIZED_TOLERANCE
    return max(_TOLERANCES.get(torch.float32 if t == torch.float64 else t, _QUANTIZED_TOLERANCE) for t in dtypes)


@dataclass(frozen=True)
class Sketch:
    """A few sums of the values of a KV cache with fixed random signs. Unlike digests, the sketches of similar values
    are similar: their distance estimates that of the values."""

    sums: npt.NDArray[np.float64]
    """A row for each band of layers."""
    norms: npt.NDArray[np.float64]

    @classmethod
    def of(cls, layers: Sequence[torch.Tensor], rank: int = 0) -> Sketch:
        """`layers`: the values in pieces, ideally the keys or the values of one layer in each."""
        sums, norms = [], []
        for band in np.array_split(np.arange(len(layers)), min(len(layers), MAX_BANDS)):
            flat = torch.cat([layers[n].detach().cpu().float().flatten() for n in band])
            values = np.nan_to_num(flat.numpy().astype(np.float64)).clip(-_LARGEST, _LARGEST)
            values = np.pad(values, (0, -len(values) % _SUMS))
            bits = np.frombuffer(hashlib.shake_128(b"kvkeep %d" % rank).digest(len(values) // 8), np.uint8)
            sums.append(np.where(np.unpackbits(bits), values, -values).reshape(-1, _SUMS).sum(axis=0))
            norms.append(math.sqrt(np.square(values).sum()))
        return cls(np.array(sums), np.array(norms))

    def __add__(self, other: Sketch) -> Sketch:
        """Returns the sketch of the values of two ranks. Those of different pipeline stages can differ in their bands."""
        longer, shorter = (self, other) if len(self.norms) >= len(other.norms) else (other, self)
        missing = len(longer.norms) - len(shorter.norms)
        sums, norms = np.pad(shorter.sums, ((0, missing), (0, 0))), np.pad(shorter.norms, (0, missing))
        return Sketch(longer.sums + sums, np.hypot(longer.norms, norms))

    def distance(self, other: Sketch) -> float:
        """Estimates the relative difference (L2) of the band that differs most."""
        if self.sums.shape != other.sums.shape:
            return math.inf
        scale = np.maximum(np.maximum(self.norms, other.norms), 1e-30)
        return float((np.linalg.norm(self.sums - other.sums, axis=1) / scale).max())

    def encode(self) -> str:
        """Returns the norms as float32, followed by the sums divided by their norm as float16, in base 85."""
        relative = self.sums / np.maximum(self.norms, 1e-30)[:, None]
        return base64.b85encode(self.norms.astype("<f4").tobytes() + relative.astype("<f2").tobytes()).decode()

    @classmethod
    def decode(cls, text: str) -> Sketch:
        data = base64.b85decode(text)
        bands = len(data) // (4 + 2 * _SUMS)
        norms = np.frombuffer(data, "<f4", bands).astype(np.float64)
        return cls(np.frombuffer(data, "<f2", offset=4 * bands).reshape(bands, _SUMS) * norms[:, None], norms)


class Comparison:
    """The verdict on one engine. After a mismatch, the engine must neither load nor save until it is restarted."""

    def __init__(self, tolerance: float, log: logging.Logger):
        if isinstance(tolerance, bool) or not isinstance(tolerance, int | float) or not tolerance > 0:
            raise ValueError(f'the option "tolerance" must be a number above 0, such as 0.1, and is {tolerance!r}')
        self._tolerance, self._log = tolerance, log
        self.mismatches = 0

    def with_probe(self, namespace: kvkeep.Namespace, computed: Sketch, deadline: float) -> bool:
        """Compares the probe with that of the namespace's first engine, or stores it. Returns whether they match.

        Raises kvkeep.Error if the server does not answer.
        """
        stored = namespace.note(_NOTE, computed.encode(), call=kvkeep.Call(deadline=deadline))
        return stored is None or self.with_stored(namespace, computed, Sketch.decode(stored), "a fixed prompt")

    def with_stored(self, namespace: kvkeep.Namespace, computed: Sketch, stored: Sketch, what: str) -> bool:
        """Returns whether the two match. If not, it counts that and warns."""
        distance = computed.distance(stored)
        self._log.debug("kvkeep: the KV cache of %s differs by %.6f from the stored one", what, distance)
        if distance <= self._tolerance:
            return True
        self.mismatches += 1
        self._log.warning(
            "kvkeep: this engine computes another KV cache than namespace %s contains, although its settings and "
            "weights seem to be the same: %s differs by %.3g, and the tolerance is %.3g. The engine neither loads nor "
            'saves. If the difference is intended, give it another "namespace". If it is only rounding, raise the '
            'option "tolerance". If the stored blocks are the wrong ones, run `kvkeepctl --endpoint %s namespace '
            "drop-blocks %s` and restart the engine",
            namespace.name,
            what,
            distance,
            self._tolerance,
            shlex.quote(endpoint_of(namespace)),
            shlex.quote(namespace.name),
        )
        return False


def sample_of(tensors: Iterable[torch.Tensor]) -> bytes:
    """Returns a digest of one row of each tensor. It is quick, and proves a change, but never equality."""
    rows: dict[torch.device, list[torch.Tensor]] = {}
    for tensor in tensors:
        row = tensor.detach()
        if row.numel() == 0 or row.is_meta or type(row) is not torch.Tensor:
            continue
        while row.dim() > 1:
            row = row[len(row) // 2]
        row = row.reshape(-1)[:1024].clone(memory_format=torch.contiguous_format)
        rows.setdefault(row.device, []).append(row.view(torch.uint8))
    # One copy for each device, because each one waits for a GPU.
    return hashlib.blake2b(b"".join(torch.cat(each).cpu().numpy().tobytes() for each in rows.values())).digest()
