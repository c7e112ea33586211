"""For each engine, a connector that finds nothing and stores nothing.

They must work with unknown releases. Their methods therefore accept further arguments, and they look for the engine's
classes by name, in whichever module. `guard` fills in the remaining abstract methods with `nothing`.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import itertools
import logging
import os
import sys
from collections.abc import Callable, Mapping, Sized
from types import SimpleNamespace
from typing import Any, NoReturn, Self

from .conversations import SessionNotSaved
from .option_values import session_option
from .versions import UnknownVersion


def _returning(value: object) -> Callable[..., Any]:
    return lambda *_, **__: value


nothing = _returning(None)


def refuse_sessions(options: Mapping[str, object], why: object) -> None:
    """Raises ValueError if the options of an engine that cannot use the cache ask for sessions."""
    if name := session_option(options):
        raise ValueError(
            f"kvkeep: this engine cannot store the sessions that {name} asks for: {why}. "
            f"To serve without them, leave out that option, or --{name.removesuffix('_sessions')} of kvkeep serve"
        )


@functools.cache
def export_metric() -> None:
    """For a vLLM without a working connector, in the process that serves /metrics."""
    with contextlib.suppress(ImportError):
        from prometheus_client import Gauge

        # vLLM removes all metrics whose names begin with "vllm:" when it creates its own.
        text = "1 if this engine runs without KVKeep's connector. Its log says why."
        Gauge("kvkeep_engine_without_cache", text, multiprocess_mode="max").set(1)


def _exporting_metric(result: object) -> object:
    """Returns a static method for the hook with which vLLM's front end creates a plug-in's metrics."""

    def export(*_: Any, **__: Any) -> object:
        export_metric()
        return result

    return staticmethod(export)


def _find(usual_module: str, *names: str) -> Any:
    """Returns the first of these classes that the engine has, or None. An engine imports them before its plug-ins."""
    with contextlib.suppress(Exception):
        importlib.import_module(usual_module)
    package = usual_module.partition(".")[0]
    modules = [usual_module, *(name for name in list(sys.modules) if name.startswith(f"{package}."))]
    found = (getattr(sys.modules.get(module), "__dict__", {}).get(name) for name in names for module in modules)
    return next((each for each in found if isinstance(each, type)), None)


def _subclass(name: str, bases: list[Any], **members: object) -> type:
    return type(name, tuple(filter(None, bases)), members)


def vllm_connector() -> type:
    return _connector(_find("kvkeep.connectors.vllm.messages", "Step"))


def lmcache_connector() -> type:
    return _connector(_find("lmcache.integration.vllm.lmcache_mp_metadata", "LMCacheMPConnectorMetadata"))


def _connector(metadata: Any) -> type:
    """`metadata`: what the workers expect, in case only the scheduler's connector is replaced."""
    module = "vllm.distributed.kv_transfer.kv_connector.v1.base"
    metadata = metadata or _find(module, "KVConnectorMetadata")
    base = _find(module, "KVConnectorBase_V1", "KVConnectorBase")

    def initialize(self: Any, *args: Any, **kwargs: Any) -> None:
        (base or object).__init__(self, *args, **kwargs)
        config = getattr(self, "_kv_transfer_config", None)
        refuse_sessions(getattr(config, "kv_connector_extra_config", {}), self.why)

    return _subclass(
        "UncachedConnector",
        [base, _find(module, "SupportsHMA")],
        __init__=initialize,
        build_prom_metrics=_exporting_metric(None),
        requires_kv_delivery=False,
        get_num_new_matched_tokens=_returning((0, False)),
        request_finished_all_groups=_returning((False, None)),
        build_connector_meta=lambda *_, **__: metadata(),
    )


def vllm_tier() -> type:
    module = "vllm.v1.kv_offload.tiering.base"
    base = _find(module, "SecondaryTierManager")
    result = _find(module, "JobResult")
    context = _find(module, "SecondaryTierRequestContext", "RequestOffloadingContext")

    def initialize(self: Any, *args: Any, **kwargs: Any) -> None:
        # vLLM mixes KVKeep's options with its own arguments.
        theirs = inspect.signature(base.__init__).parameters
        base.__init__(self, *args, **{name: value for name, value in kwargs.items() if name in theirs})
        self.refused = []

    def refuse(self: Any, job_metadata: Any, *_: Any, **__: Any) -> None:
        self.refused.append(result(job_metadata.job_id, False))

    def take_refused(self: Any, *_: Any, **__: Any) -> Any:
        refused = self.refused
        self.refused = []
        return refused

    return _subclass(
        "UncachedTier",
        [base],
        __init__=initialize,
        build_metric_definitions=_exporting_metric({}),
        lookup=_returning(_find(module, "LookupResult").MISS),
        on_new_request=(lambda *_, **__: context()) if context else base.on_new_request,
        submit_store=refuse,
        submit_load=refuse,
        get_finished_jobs=take_refused,
    )


def sglang_backend() -> type:
    module = "sglang.srt.mem_cache.hicache_storage"
    result = _find(module, "PoolTransferResult")

    def no_page(self: Any, keys: Sized, *_: Any, **__: Any) -> list[bool]:
        return [False] * len(keys)

    def no_pool(self: Any, transfers: Any, *_: Any, **__: Any) -> dict[str, list[bool]]:
        return {each.name: [False] * len(each.keys or ()) for each in transfers}

    return _subclass(
        "UncachedStorage",
        [_find(module, "HiCacheStorage")],
        __init__=nothing,
        batch_exists=_returning(0),
        batch_exists_v2=lambda *_, **__: result.empty(),
        batch_get_v1=no_page,
        batch_set_v1=no_page,
        batch_get_v2=no_pool,
        batch_set_v2=no_pool,
    )


class _EndedTasks:
    """LMCache's tasks of one kind, which end at once. Each kind has one thread that submits and collects them."""

    def __init__(self) -> None:
        self.event = os.fdopen(os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC), "rb", buffering=0)
        self.results: dict[int, object] = {}
        self._numbers = itertools.count(1)

    def add(self, result: object) -> int:
        self.results[task := next(self._numbers)] = result
        os.eventfd_write(self.event.fileno(), 1)
        return task

    def take(self) -> dict[int, object]:
        return {task: self.results.pop(task) for task in list(self.results)}


def lmcache_adapter() -> type:
    base = _find("lmcache.v1.distributed.l2_adapters.base", "L2AdapterInterface")
    bitmap = _find("lmcache.lmcache_native", "Bitmap")
    stored = _find("lmcache.v1.distributed.internal_api", "L2StoreResult")
    failed = stored(False, 0) if stored else SimpleNamespace(is_successful=bool, bytes_transferred=int)
    tags, segment, residency = (
        _find("lmcache.v1.distributed.api", f"Memory{name}") for name in ("Tags", "Segment", "Residency")
    )

    def initialize(self: Any, *_: Any, **__: Any) -> None:
        base.__init__(self)
        self.stores = _EndedTasks()
        self.lookups = _EndedTasks()
        self.loads = _EndedTasks()

    def close(self: Any, *_: Any, **__: Any) -> None:
        for tasks in (self.stores, self.lookups, self.loads):
            tasks.event.close()

    return _subclass(
        "UncachedAdapter",
        [base],
        __init__=initialize,
        close=close,
        get_store_event_fd=lambda self: self.stores.event.fileno(),
        get_lookup_and_lock_event_fd=lambda self: self.lookups.event.fileno(),
        get_load_event_fd=lambda self: self.loads.event.fileno(),
        submit_store_task=lambda self, *_, **__: self.stores.add(failed),
        submit_lookup_and_lock_task=lambda self, keys, *_, **__: self.lookups.add(bitmap(len(keys))),
        submit_load_task=lambda self, keys, *_, **__: self.loads.add(bitmap(len(keys))),
        pop_completed_store_tasks=lambda self, *_, **__: self.stores.take(),
        query_lookup_and_lock_result=lambda self, task_id, *_, **__: self.lookups.results.pop(task_id, None),
        query_load_result=lambda self, task_id, *_, **__: self.loads.results.pop(task_id, None),
        get_memory_tags=lambda *_, **__: tags(segment.STORAGE, residency.REMOTE),
    )


class PrefixStore:
    """Has the methods of `transformers.PrefixStore`."""

    why: str
    mismatches = 0
    close = __exit__ = nothing

    def __init__(self, model: Any, *_: Any, **__: Any):
        self._config = getattr(model, "config", model)

    def __enter__(self) -> Self:
        return self

    @property
    def namespace(self) -> NoReturn:
        raise UnknownVersion(self.why)

    def restore(self, *_: Any, **__: Any) -> tuple[Any, int]:
        with contextlib.suppress(TypeError):
            return _find("transformers.cache_utils", "DynamicCache")(config=self._config), 0
        # The model then creates its own cache.
        return None, 0

    def remaining_inputs(self, inputs: Mapping[str, Any], tokens: int) -> dict[str, Any]:
        return dict(inputs)

    def save(self, *_: Any, session: str = "", check: bool = False, **__: Any) -> int:
        if session:
            error = SessionNotSaved(f"session {session} was not saved: {self.why}")
            if check:
                raise error
            logging.getLogger("kvkeep.transformers").warning("kvkeep: %s", error)
        return 0
