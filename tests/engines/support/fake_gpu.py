"""Lets KVKeep treat memory of the CPU as memory of a GPU, with the CUDA driver of tests/fake-cuda. So programs and connectors for GPUs run on a
machine without one. `KVKEEP_TEST_GPU=1 ops/dev/run tests/engines` uses this module.
"""

import ctypes
import os

import torch
from kvkeep.connectors import gpu

import kvkeep

_driver = ctypes.CDLL(os.environ["KVKEEP_TEST_CUDA"], mode=ctypes.RTLD_GLOBAL)
_driver.fake_cuda_adopt.argtypes = [ctypes.c_size_t, ctypes.c_size_t]
_driver.cuCtxPushCurrent_v2.argtypes = [ctypes.c_size_t]


class Stream:
    """The current stream of the GPU."""

    cuda_stream = 0


class Gpu:
    """`kvkeep.Gpu`, whose regions are memory of the CPU."""

    def __init__(self, *args, **more):
        self._gpu = _Gpu(*args, **more)

    def __getattr__(self, name):
        return getattr(self._gpu, name)

    def region(self, address: int, size: int) -> kvkeep.Region:
        _driver.fake_cuda_adopt(address, size)
        return self._gpu.region(address, size)


_Gpu, kvkeep.Gpu = kvkeep.Gpu, Gpu
gpu.number_of = lambda device: 0
torch.cuda.current_stream = lambda device=None: Stream


def wait_for_stream() -> None:
    """A GPU runs its work after everything that its stream waits for. The CPU must wait for this itself."""
    context = ctypes.c_size_t()
    _driver.cuDevicePrimaryCtxRetain(ctypes.byref(context), 0)
    _driver.cuCtxPushCurrent_v2(context)
    assert _driver.cuStreamSynchronize(Stream.cuda_stream) == 0
    _driver.cuCtxPopCurrent_v2(ctypes.byref(context))
