"""Memory of PyTorch on GPUs with CUDA. Its blocks pass through host memory, in the order of PyTorch's stream."""

from __future__ import annotations

import functools
from collections.abc import Iterable

import torch

import kvkeep

from .._hardware import may_have_fast_link

STAGING_BYTES = (1024 if may_have_fast_link() else 256) << 20
"""Host memory for each GPU. It stays allocated until the process ends."""
_CHUNK_BYTES = 16 << 20
_PIN_SECONDS = 300.0
"""Half of the time for which vLLM and NCCL wait for a worker by default."""


def number_of(device: torch.device) -> int | None:
    """Returns the number of the GPU, or None for a device without CUDA. PyTorch calls AMD's GPUs `cuda`, too."""
    return (device.index or 0) if device.type == "cuda" and torch.version.hip is None else None


def current_stream(number: int) -> int:
    """Returns the stream to which PyTorch submits the work of this thread."""
    return torch.cuda.current_stream(number).cuda_stream


@functools.cache
def _open(number: int, chunk_bytes: int, direct_copies: bool, pin_pause_factor: float) -> kvkeep.Gpu:
    # At least four chunks: saves use only half of them.
    staging_bytes = max(STAGING_BYTES, 4 * chunk_bytes)
    return kvkeep.Gpu(
        number, staging_bytes=staging_bytes, chunk_bytes=chunk_bytes, direct_copies=direct_copies, pin_pause_factor=pin_pause_factor
    )


class GpuMemory:
    """Memory of blocks on a GPU. It must stay allocated as long as this object."""

    def __init__(
        self,
        number: int,
        allocations: Iterable[tuple[int, int]],
        block_bytes: int,
        direct_copies: bool = True,
        pin_pause_factor: float = 2.0,
    ):
        """`allocations`: addresses and sizes."""
        self._number, self._gpu = number, _open(number, max(_CHUNK_BYTES, block_bytes), direct_copies, pin_pause_factor)
        self.direct_copies: bool = self._gpu.direct_copies
        # Slices of this memory find their region by its address, as long as it exists.
        self.regions = [self._gpu.region(address, size) for address, size in allocations]

    def pin(self, client: kvkeep.Client) -> None:
        """Page-locks the server's memory within a time limit. For an engine that does not serve yet."""
        self._gpu.pin(client, timeout=_PIN_SECONDS)

    def note_step(self) -> None:
        """Lets page-locking pause, because the engine submits work to the GPU."""
        self._gpu.note_step()

    def order(self) -> kvkeep.GpuOrder:
        """Returns the order of a call whose copies start after all work that PyTorch has submitted so far."""
        return self._gpu.order(current_stream(self._number))
