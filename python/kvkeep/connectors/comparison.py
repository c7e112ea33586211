"""Detects stored KV cache that differs from what this engine would compute.

Engines share blocks if they have the same identity: weights and settings (docs/concepts/identity.md). Because
something that the identity does not cover can still change the values, a sample that the engine has computed is
compared with a stored one.

Late positions are sampled without computing the tokens before them, and engines with different contexts compare the
lengths that they have in common: powers of two from 1,024 and about the context, or with transformers only the
latter.
"""

from __future__ import annotations

import hashlib
import logging
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch

import kvkeep
from kvkeep import _native

from .binding import endpoint_of

PROBE_TOKENS = 32
"""The least length of the probe."""
MAX_BANDS = 20
"""Layers are compared in at most this many groups, so that a sketch fits into a note."""
LATE_FACTOR = 3
"""The tolerance is this much wider at late positions, where rounding and real changes both have larger effects."""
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
    """Stands for the values of a KV cache in a comparison: `Sketch` of the Rust SDK, as the text of its note."""

    text: str
    is_finite: bool = True

    @classmethod
    def of(cls, layers: Sequence[torch.Tensor], rank: int = 0) -> Sketch:
        """`layers`: the values in pieces, ideally the keys or the values of one layer in each."""
        groups = np.array_split(np.arange(len(layers)), min(len(layers), MAX_BANDS))
        bands = [torch.cat([layers[n].detach().cpu().float().flatten() for n in group]).numpy() for group in groups]
        signs = hashlib.shake_128(b"kvkeep %d" % rank).digest(max(map(len, bands)) // 8 + 1)
        return cls(
            _native._sketch([band.data for band in bands], signs), all(np.isfinite(band).all() for band in bands)
        )

    def __add__(self, other: Sketch) -> Sketch:
        """Returns the sketch of the values of two ranks."""
        return Sketch(_native._merge_sketches(self.text, other.text), self.is_finite and other.is_finite)

    def distance(self, other: Sketch) -> float:
        """Estimates the relative difference (L2) of the band that differs most."""
        return _native._sketch_distance(self.text, other.text)


class Comparison:
    """The verdict on one engine. After a mismatch, the engine must neither load nor save until it is restarted."""

    def __init__(self, tolerance: float, log: logging.Logger):
        if isinstance(tolerance, bool) or not isinstance(tolerance, int | float) or not tolerance > 0:
            raise ValueError(f'the option "tolerance" must be a number above 0, such as 0.1, and is {tolerance!r}')
        self._tolerance = tolerance
        self._log = log
        self.mismatches = 0

    def with_probe(
        self,
        namespace: kvkeep.Namespace,
        computed: Sketch,
        call: kvkeep.Call,
        late: Mapping[int, Sketch] | None = None,
        note: str = _NOTE,
    ) -> bool:
        """Compares the probe with that of the namespace's first engine, or stores it. Returns whether they match.

        `late`: sketches of the ends of long prompts, by length. Raises kvkeep.Error if the server does not answer.
        """
        if not computed.is_finite:
            self._log.warning("kvkeep: the engine has computed NaN or infinity for the probe. Restart it")
            # As the reference, this sketch would lock out every sound engine.
            if namespace.note(note, call=call) is None:
                return True
        texts = [(length, sketch.text) for length, sketch in (late or {}).items() if sketch.is_finite]
        tolerances = self._tolerance, LATE_FACTOR * self._tolerance
        results = _native._compare_probe(namespace, note, computed.text, texts, *tolerances, call)
        return all(
            self._judge(namespace, distance, limit, f"a prompt near position {length}" if length else "a fixed prompt")
            for length, distance, limit in results
        )

    def with_stored(self, namespace: kvkeep.Namespace, computed: Sketch, stored: Sketch, what: str) -> bool:
        """Returns whether the two match. If not, it counts that and warns."""
        return self._judge(namespace, computed.distance(stored), self._tolerance, what)

    def _judge(self, namespace: kvkeep.Namespace, distance: float, tolerance: float, what: str) -> bool:
        self._log.debug("kvkeep: the KV cache of %s differs by %.6f from the stored one", what, distance)
        if distance <= tolerance:
            return True
        self.mismatches += 1
        self._log.warning(
            "kvkeep: this engine computes another KV cache than namespace %s contains, although its settings and "
            "weights seem to be the same: %s differs by %.3g, and the tolerance is %.3g. The engine neither loads nor "
            'saves. If the difference is intended, give it another "namespace". If it is only rounding, raise the '
            'option "tolerance". If the stored blocks are the wrong ones, run `kvkeep --endpoint %s namespace '
            "drop-blocks %s` and restart the engine",
            namespace.name,
            what,
            distance,
            tolerance,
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
