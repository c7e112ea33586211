"""Watches SGLang for changes of weights and adapters, after which stored pages no longer fit, and for pages that it has not computed.

SGLang tells a backend nothing about new weights or adapters. Each rank's `Scheduler` creates its backend, which
therefore finds it on the stack. This module is the only one that touches it.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import os
import sys
import time
import traceback
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from sglang.srt.disaggregation.utils import _is_fake_transfer
from sglang.srt.runtime_context import get_context

from ..comparison import sample_of
from ..identity import digest_of
from ..speed import Speed
from .adapters import Adapters
from .identity import resolved, typed_arguments
from .sharing import Sharing

log = logging.getLogger("sglang.kvkeep")

NEW_WEIGHTS = frozenset(
    [
        "UpdateWeightFromDiskReqInput",
        "UpdateWeightsFromDistributedReqInput",
        "UpdateWeightsFromTensorReqInput",
        "UpdateWeightsFromIPCReqInput",
        "BeginWeightUpdateReqInput",
        "PluginWeightUpdateReqInput",
    ]
)
"""The requests that replace weights."""
LAST_OF_UPDATE = "EndWeightUpdateReqInput"
MAY_CHANGE_WEIGHTS = (
    "RpcReqInput",
    "CheckWeightsReqInput",
    "ResumeMemoryOccupationReqInput",
    "UpdateWeightVersionReqInput",
)
"""After these requests and after each flush, a sample shows whether the weights have changed."""
_NEW_ADAPTER = ("LoadLoRAAdapterReqInput", "LoadLoRAAdapterFromTensorsReqInput")
_BACKEND = "hicache_storage_backend"
_STEP = "_kvkeep_step"
"""The attribute of a batch's result that has its number in `Speed`."""


class Engine:
    """Watches the `Scheduler` of one rank for the rest of its life, also while no backend is attached."""

    def __init__(self, scheduler: Any, adapter_ids: Mapping[str, str], dp_rank: int):
        """All tensor-parallel ranks must call this together."""
        self._scheduler = scheduler
        self._sample = b""
        self.started_ns = _start_of_process()
        secret = digest_of([_agree_on_secret(scheduler.tp_cpu_group), dp_rank])
        self.sharing = Sharing(secret)
        self.adapters = Adapters(adapter_ids, self.started_ns, secret)
        _wrap(scheduler, "_maybe_namespace_elastic_radix_cache", self._extend_key)
        self.speed = Speed()
        _wrap(scheduler, "run_batch", self._begin_step)
        _wrap(scheduler, "process_batch_result", self._end_step)
        if hasattr(scheduler, "_request_dispatcher"):
            self._watch()
            if any({"model_path", "weight_version"} & set(fields) for _, fields in get_context().overrides_log()):
                # The backend is attached to an engine whose weights were replaced earlier.
                self.sharing.on_new_weights()
            if _had_another_backend(scheduler):
                self.sharing.on_other_backend()
        else:
            _wrap(scheduler, "init_request_dispatcher", self._watch_afterwards)

    @classmethod
    def find(cls, adapter_ids: Mapping[str, str], dp_rank: int) -> Engine | None:
        """Returns the engine whose scheduler is calling. None: the caller is not part of one."""
        kind = getattr(sys.modules.get("sglang.srt.managers.scheduler"), "Scheduler", ())
        frame = inspect.currentframe()
        while frame is not None:
            if isinstance(scheduler := frame.f_locals.get("self"), kind):
                known = vars(scheduler)
                if "_kvkeep_engine" not in known:
                    known["_kvkeep_engine"] = cls(scheduler, adapter_ids, dp_rank)
                engine: Engine = known["_kvkeep_engine"]
                return engine
            frame = frame.f_back
        return None

    def _watch_afterwards(self, call: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        call(*args, **kwargs)
        self._watch()

    def _watch(self) -> None:
        _wrap(self._scheduler, "_request_dispatcher", self._dispatch)
        # Several components keep their own reference to `flush_cache`, but all of them end here.
        _wrap(self._scheduler.tree_cache, "reset", self._empty_cache)

    def _dispatch(self, call: Callable[..., Any], request: Any, *args: Any, **kwargs: Any) -> Any:
        kind = type(request).__name__
        if not self._sample:
            # Not earlier, because SGLang can finish loading the weights after it has created the backend.
            self._check_weights()
        if kind in NEW_WEIGHTS:
            self.sharing.on_new_weights()
        elif kind in _NEW_ADAPTER:
            self.adapters.on_loading(request.lora_id)
        try:
            return call(request, *args, **kwargs)
        finally:
            if kind in MAY_CHANGE_WEIGHTS:
                self._check_weights()
            elif kind == "AttachHiCacheStorageReqInput":
                self._check_backend()
            elif kind == LAST_OF_UPDATE:
                # It only packs the weights again. If the cache was flushed before, no further flush follows.
                self._sample = self._sample_weights() or self._sample

    def _empty_cache(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = call(*args, **kwargs)
        self._check_weights()
        self.sharing.on_empty_cache()
        self._check_backend()
        return result

    def _check_backend(self) -> None:
        backend = getattr(getattr(self._scheduler.tree_cache, "cache_controller", None), "storage_backend", None)
        if backend is not None and not type(backend).__module__.startswith("kvkeep."):
            self.sharing.on_other_backend()

    def _begin_step(self, call: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        number = self.speed.begin(batch.extend_num_tokens or 0) if batch.forward_mode.is_extend() else None
        result = call(batch, *args, **kwargs)
        if number is not None and hasattr(result, "__dict__"):
            setattr(result, _STEP, number)
        return result

    def _end_step(self, call: Callable[..., Any], batch: Any, result: Any, *args: Any, **kwargs: Any) -> Any:
        # With overlapped scheduling, this call is the one that waits for the GPU.
        processed = call(batch, result, *args, **kwargs)
        self.speed.end(getattr(result, _STEP, None))
        return processed

    def _extend_key(self, call: Callable[..., Any], request: Any, *args: Any, **kwargs: Any) -> Any:
        if suffix := self.adapters.suffix(request.lora_id):
            request.extra_key = (request.extra_key or "") + suffix
        if resolved("disaggregation_mode") == "decode" and _is_fake_transfer(request):
            # Warm-ups and benchmarks continue a prompt that nobody has computed, and SGLang offloads their answers.
            request.extra_key = (request.extra_key or "") + "|kvkeep-fake-transfer"
        return call(request, *args, **kwargs)

    def _check_weights(self) -> None:
        sample = self._sample_weights()
        if sample and self._sample and sample != self._sample:
            self.sharing.on_new_weights()
        self._sample = sample or self._sample

    def _sample_weights(self) -> bytes:
        """Empty: the weights cannot be read at the moment."""
        try:
            if self._scheduler.weight_updater.offload_tags:
                return b""
            moves_experts = any(map(resolved, ("enable_eplb", "enable_paged_experts", "elastic_ep_backend")))
            parameters = self._scheduler.tp_worker.model_runner.model.named_parameters()
            return sample_of(value for name, value in parameters if not (moves_experts and "experts" in name))
        except Exception:
            log.exception("kvkeep: the weights could not be sampled")
            return self._sample or b"unreadable"


def _had_another_backend(scheduler: Any) -> bool:
    """Call this while KVKeep's first backend is created, which a decode engine does late in its constructor."""
    frames = (frame for frame, _ in traceback.walk_stack(None))
    if any(frame.f_code.co_name == "__init__" and frame.f_locals.get("self") is scheduler for frame in frames):
        return False
    attached = (fields.get(_BACKEND) for _, fields in get_context().overrides_log())
    return bool(getattr(typed_arguments(), _BACKEND, None)) or any(attached)


def _wrap(owner: object, name: str, around: Callable[..., Any]) -> None:
    setattr(owner, name, functools.partial(around, getattr(owner, name)))


def _agree_on_secret(group: Any) -> str:
    secret = [os.urandom(16).hex()]
    if torch.distributed.get_world_size(group) > 1:
        torch.distributed.broadcast_object_list(secret, torch.distributed.get_global_rank(group, 0), group)
    return secret[0]


def _start_of_process() -> int | None:
    """Returns the time at which this process started, in nanoseconds. None: the kernel does not say."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        if ticks := int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19]):
            since_boot = (ticks + 1) * 1_000_000_000 // os.sysconf("SC_CLK_TCK")
            return time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME) + since_boot
    return None
