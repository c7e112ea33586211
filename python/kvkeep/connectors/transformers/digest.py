"""Digests of every byte of a tensor, computed where the tensor is.

Each row of 8 KiB is reduced to the sum of its 32-bit words times fixed random 64-bit factors, and SHA-256 digests the
sums. Integer arithmetic gives the same result on every device and in any order, and only a thousandth of the bytes
leaves a GPU. A changed row keeps its sum with a probability of at most 2^-32. The factors are public, so this is no
protection against somebody who constructs weights, and the inputs of requests get a plain SHA-256.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from ..identity import Unknown, digest_of
from .threads import on_new_threads

_ROW_WORDS = 2048
_FACTORS = np.frombuffer(hashlib.shake_128(b"kvkeep tensors").digest(8 * _ROW_WORDS), "<i8") | 1
_DEVICE_ROWS = 4096
"""Rows per step on a device. A step needs up to 128 MiB of its memory."""


def digests_of(values: Sequence[object]) -> list[str]:
    """Returns a digest of each tensor, tuple of tensors or plain value. Raises Unknown."""
    for device in {value.device for value in values if isinstance(value, torch.Tensor) and value.is_cuda}:
        # Other threads do not wait for the stream of this one.
        torch.cuda.synchronize(device)
    try:
        return on_new_threads(_digest, values)
    except (RuntimeError, TypeError) as e:
        raise Unknown(f"a tensor cannot be read: {e}") from e


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the bytes of the values in the order of their indices, if possible without a copy."""
    flat = tensor.detach().as_subclass(torch.Tensor).contiguous()
    # A contiguous tensor with one element can have any stride.
    return flat.as_strided((flat.numel(),), (1,)).view(torch.uint8)


def sums_on_host(rows: torch.Tensor) -> npt.NDArray[np.int64]:
    sums: npt.NDArray[np.int64] = np.einsum("ij,j->i", rows.cpu().numpy(), _FACTORS)
    return sums


def sums_on_device(rows: torch.Tensor) -> npt.NDArray[np.int64]:
    factors = torch.from_numpy(_FACTORS).to(rows.device)
    sums: npt.NDArray[np.int64] = (
        torch.cat([(step * factors).sum(1) for step in rows.split(_DEVICE_ROWS)]).cpu().numpy()
    )
    return sums


def _digest(value: Any) -> str:
    if isinstance(value, tuple | list):
        return digest_of([_digest(each) for each in value])
    if not isinstance(value, torch.Tensor):
        return digest_of(value)
    if hasattr(value, "__tensor_flatten__"):
        return _digest([getattr(value, name) for name in value.__tensor_flatten__()[0]])
    if value.is_meta:
        raise Unknown("some of them are offloaded or not loaded")
    if value.is_quantized:
        return _digest(value.dequantize())
    data = bytes_of(value)
    if data.storage_offset() % 4:
        data = data.clone()
    whole = len(data) - len(data) % (4 * _ROW_WORDS)
    digest = hashlib.sha256(f"{tuple(value.shape)} {value.dtype}".encode())
    if whole:
        rows = data[:whole].view(torch.int32).view(-1, _ROW_WORDS)
        digest.update((sums_on_device(rows) if rows.is_cuda else sums_on_host(rows)).tobytes())
    digest.update(data[whole:].cpu().numpy().tobytes())
    return digest.hexdigest()
