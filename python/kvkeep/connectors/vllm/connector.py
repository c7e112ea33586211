"""vLLM's interface for KV connectors. Errors do not reach the engine's threads: they are logged, counted, and treated as misses."""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Sequence
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorRole,
    KVConnectorTransferResults,
    SupportsHMA,
)
from vllm.v1.metrics.cache_hit_source import CacheHitSource

import kvkeep

from .. import guard, uncached, versions
from ..binding import unknown_weights
from ..identity import Unknown
from . import contact, layout, placement, values
from .engine import Engine, layout_for
from .identity import former_id_of, identity_of
from .messages import Step, WorkerReport
from .metrics import PromMetrics, Stats
from .options import Options
from .releases import Unsupported
from .scheduler import QUEUES, SchedulerSide
from .worker import WorkerSide

log = logging.getLogger("vllm.kvkeep")

_SLOW = 0.005
_MAX_LOGGED = 20


def _safely(otherwise):
    """For methods that the engine calls. If one fails, it returns `otherwise()` and the engine continues."""

    def wrap(hook):
        @functools.wraps(hook)
        def safe(self, *args, **kwargs):
            if self._side is None:
                return otherwise()
            started = time.perf_counter()
            try:
                return hook(self, *args, **kwargs)
            except Exception:
                self._side.stats.count("errors")
                self._logged += 1
                if self._logged <= _MAX_LOGGED:
                    log.exception("kvkeep: %s failed; the engine continues without it", hook.__name__)
                return otherwise()
            finally:
                self._spent += time.perf_counter() - started

        return safe

    return wrap


def _check_endpoint(options: Options, engine: Engine | None) -> None:
    if engine and kvkeep.Client(options.endpoint).endpoint.startswith("local:") and not engine.is_on_one_host():
        log.warning(
            "kvkeep: this engine runs on several hosts, and a local: endpoint gives each of them its own server, so no block "
            'is ever complete. Set "endpoint" to a server or a cluster that all of them reach'
        )


class _Counting:
    """See `guard.Guarded`."""

    _requests = 0

    def on_new_request(self, request) -> None:
        self._requests += 1

    def get_kv_connector_stats(self) -> Stats | None:
        requests, self._requests = self._requests, 0
        return Stats(data={"uncached_requests": requests}) if requests else None


class KVKeepConnector(KVConnectorBase_V1, SupportsHMA, metaclass=guard.Guarded):
    """The KV connector. The documentation of the package describes it."""

    _way = guard.VLLM_CONNECTOR
    _counting = _Counting
    _cache_hit_source = CacheHitSource.HOST
    supports_transfer_polling = True
    """Since 0.35, vLLM then notices the end of a load a step sooner."""

    def __init__(self, vllm_config, role: KVConnectorRole, kv_cache_config):
        super().__init__(vllm_config, role, kv_cache_config)
        options = Options.of(self._kv_transfer_config.kv_connector_extra_config)
        self._way.check(options.any_version)
        self._compute_what_cannot_be_loaded(role)
        self._logged, self._spent, self._stats_without_cache = 0, 0.0, Stats()
        self._side: SchedulerSide | WorkerSide | None = None
        self._options, self._kv_caches, self._problem = options, {}, None
        self.stage = layout.stage_of(kv_cache_config)
        scheduler = role == KVConnectorRole.SCHEDULER
        engine = Engine.find() if scheduler else None
        try:
            self._identity = engine.identity(options.weights_id) if engine else identity_of(vllm_config, options.weights_id)
            if scheduler:
                self._begin_scheduler(engine)
        except Unknown as e:
            self._identity, self._problem = None, str(e)
            if scheduler:
                self._refuse_sessions(unknown_weights(e))
                log.warning("%s", unknown_weights(e))
        except Unsupported as e:
            self._refuse_sessions(str(e))
            log.warning("kvkeep: this engine runs without external cache: %s", e)
        if engine is not None and self._side is None and engine.has_only(self._kv_transfer_config):
            # vLLM holds the blocks of running steps for a connector's loads, even if it makes none.
            engine.before_reset(lambda _: True)

    def _refuse_sessions(self, why: str) -> None:
        """Ends an engine that would otherwise answer requests without storing the sessions that its options ask for."""
        uncached.refuse_sessions(self._kv_transfer_config.kv_connector_extra_config, why.removeprefix("kvkeep: "))

    def _open(self, stages: Sequence[layout.Stage]):
        """Returns the shape, and a function that binds its namespace. Raises Unsupported."""
        config, options = self._vllm_config, self._options
        default_name = config.model_config.model + ("/near" if options.near else "")
        name = versions.name_for_release("vllm", options.namespace or default_name)
        shape = layout.shape_of(config, self._kv_cache_config, stages, name, options.prefill_us_per_token, options.near)
        former_id = functools.partial(former_id_of, config, options.weights_id)
        engine_id, role = self._kv_transfer_config.engine_id or "", self._role.name.lower()
        return shape, functools.partial(contact.bind, options, name, shape.layout, self._identity, former_id, engine_id, role)

    def _begin_scheduler(self, engine: Engine | None) -> None:
        if engine is None and self._kv_cache_config.needs_kv_cache_zeroing:
            raise Unsupported("vLLM's engine was not found, so it could overwrite blocks that are being saved")
        workers = engine and engine.workers(self._kv_transfer_config.kv_connector_extra_config)
        stages = workers.stages() if workers else [self.stage]
        shape, bind = self._open(stages)
        if workers:
            workers.begin(stages)
        _check_endpoint(self._options, engine)
        self._side = SchedulerSide(self._options, shape, bind(queues=QUEUES), engine, self._vllm_config)

    def _compute_what_cannot_be_loaded(self, role: KVConnectorRole) -> None:
        """By default, vLLM fails a request whose blocks cannot be loaded. Its scheduler reads this setting after it has created the connector."""
        config = self._kv_transfer_config
        if config.kv_load_failure_policy != "recompute":
            config.kv_load_failure_policy = "recompute"
            if role == KVConnectorRole.SCHEDULER:
                log.warning(
                    'kvkeep: changed kv_load_failure_policy to "recompute": with "fail", vLLM\'s default, a request fails '
                    "if its blocks cannot be loaded. In a MultiConnector, set it yourself, next to the connectors"
                )

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config) -> str | None:
        """vLLM asks before it allocates the KV cache, unless `VLLM_KV_CACHE_LAYOUT` is set."""
        try:
            # What else depends on the layout is known only for the tested releases.
            return None if versions.untested(cls._way.name) else layout_for(vllm_config)
        except Exception:
            log.exception("kvkeep: the workers could not be asked, so vLLM chooses the layout of its KV cache")
            return None

    @property
    def requires_kv_delivery(self) -> bool:
        """False: a save that fails only causes a miss later."""
        return False

    # These methods run on the scheduler's thread.

    def bind_gpu_block_pool(self, gpu_block_pool) -> None:
        if self._side is not None:
            self._side.bind_pool(gpu_block_pool)

    def on_new_request(self, request) -> None:
        if self._side is None:
            self._stats_without_cache.count("unshared_requests")
            self._stats_without_cache.count("uncached_requests")
        elif why := self._side.final_problem():
            self._refuse_sessions(why)
        self._add_request(request)

    @_safely(lambda: None)
    def _add_request(self, request) -> None:
        self._side.on_new_request(request)

    @_safely(lambda: (0, False))
    def get_num_new_matched_tokens(self, request, num_computed_tokens: int) -> tuple[int | None, bool]:
        return self._side.matched_tokens(request, num_computed_tokens)

    @_safely(lambda: None)
    def update_state_after_alloc(self, request, blocks, num_external_tokens: int) -> None:
        self._side.after_alloc(request, blocks, num_external_tokens)

    @_safely(Step)
    def build_connector_meta(self, scheduler_output) -> Step:
        return self._side.build_step(scheduler_output)

    @_safely(lambda: None)
    def update_connector_output(self, connector_output) -> None:
        self._side.update(connector_output)

    @_safely(lambda: False)
    def has_pending_push_work(self) -> bool:
        return self._side.has_work()

    @_safely(lambda: (False, None))
    def request_finished_all_groups(self, request, block_ids) -> tuple[bool, dict[str, Any] | None]:
        # vLLM can reuse the blocks while they are saved: see `saves`.
        return False, self._side.finished(request)

    def request_finished(self, request, block_ids) -> tuple[bool, dict[str, Any] | None]:
        return self.request_finished_all_groups(request, (block_ids,))

    @_safely(lambda: True)
    def reset_cache(self) -> bool:
        self._side.reset()
        return True

    # These methods run on the thread of a worker.

    def register_kv_caches(self, kv_caches) -> None:
        self._kv_caches = dict(kv_caches)
        if self._side is not None:
            self._register()
        elif self._vllm_config.parallel_config.pipeline_parallel_size == 1:
            self.begin_worker([self.stage])

    def begin_worker(self, stages: Sequence[layout.Stage]) -> str | None:
        """Returns why this worker cannot use the cache, or None. Only the scheduler knows the stages of a pipeline, so it calls this too."""
        if self._side is None and self._problem is None:
            try:
                self._shape, bind = self._open(stages)
                self._side = WorkerSide(self._options, self._shape, bind, self._vllm_config.parallel_config.rank)
                self._register()
            except Unsupported as e:
                self._problem = str(e)
            except (AttributeError, TypeError) as e:
                self._problem = versions.explain(self._way.name, e)
        return self._problem

    def _register(self) -> None:
        config = (self._vllm_config, self._kv_cache_config, self._kv_caches)
        try:
            placed = placement.placement_of(
                *config, self._shape, self._options.share_memory, self._options.direct_copies, self._options.pin_pause_factor
            )
        except (ValueError, kvkeep.Error) as e:
            self._problem = str(e)
            self._side.close()
            log.warning("kvkeep: this worker neither loads nor saves: %s", e)
            return
        self._side.register(placed, functools.partial(values.pages, *config), values.layouts_of(*config[:2]))
        geometries = [each for each in placed.geometries if each is not None]
        if placed.memory is not None and placed.memory.direct_copies:
            path = "that trusts this user lends its own memory, from and to which the GPU copies it"
        elif placed.memory is not None:
            path = "reads and writes host memory, from and to which the GPU copies it"
        elif placed.regions and all(each.is_shared for each in geometries):
            path = "reads and writes it directly"
        else:
            path = "reads and writes it through its socket"
        log.info(
            "kvkeep: this worker's KV memory has %d groups; a KVKeep server on this host %s", len(geometries), path
        )

    def unregister_kv_caches(self) -> None:
        """vLLM removes the KV cache from the GPU next (sleep mode). It comes back at the same address, so there is nothing to restore."""
        if self._side is not None:
            # An error must reach vLLM: a running copy would use memory that does not exist any more.
            self._side.end_transfers()

    @_safely(lambda: False)
    def finish_loads(self) -> bool:
        return self._side.finish_loads()

    def bind_connector_metadata(self, connector_metadata) -> None:
        super().bind_connector_metadata(connector_metadata)
        self._prepare(connector_metadata)

    @_safely(lambda: None)
    def _prepare(self, step: Step) -> None:
        if self._role == KVConnectorRole.WORKER:
            self._side.prepare_loads(step)

    @_safely(lambda: None)
    def handle_preemptions(self, kv_connector_metadata: Step) -> None:
        self._side.fence(kv_connector_metadata)

    @_safely(lambda: None)
    def build_connector_worker_meta(self) -> WorkerReport | None:
        return self._side.report()

    @_safely(lambda: None)
    def start_load_kv(self, forward_context, **kwargs: Any) -> None:
        self._side.start_loads(self._connector_metadata)

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Nothing to do: loads end before their request is scheduled."""

    def save_kv_layer(self, layer_name: str, kv_layer, attn_metadata, **kwargs: Any) -> None:
        """Nothing to do: whole blocks are saved after the step that fills them."""

    @_safely(lambda: None)
    def wait_for_save(self) -> None:
        self._side.finish_step(self._connector_metadata)

    @_safely(KVConnectorTransferResults)
    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        loaded, failed = self._side.results(self._connector_metadata, finished_req_ids)
        return KVConnectorTransferResults(finished_recving=loaded, failed_recving=failed)

    @_safely(set)
    def get_block_ids_with_load_errors(self) -> set[int]:
        return self._side.missing_blocks()

    # These methods run on both sides.

    def get_kv_connector_stats(self) -> Stats | None:
        if self._side is None:
            return self._stats_without_cache.take()
        if self._role == KVConnectorRole.SCHEDULER:
            self._side.stats.observe("scheduler_seconds", self._spent)
            self._side.stats.count("slow_steps", self._spent > _SLOW)
            self._spent = 0.0
        return self._side.stats.take()

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> Stats | None:
        return Stats(data=data or {})

    @classmethod
    def build_prom_metrics(cls, vllm_config, *args: Any, **kwargs: Any) -> PromMetrics | None:
        # The front end calls this without an instance, and so without a check of the release.
        try:
            cls._way.export_misfit(vllm_config.kv_transfer_config.kv_connector_extra_config)
            return PromMetrics(vllm_config, *args, **kwargs)
        except (AttributeError, TypeError) as e:
            log.warning("kvkeep: this release of vLLM does not export the connector's metrics: %s", e)
            return None

    def shutdown(self) -> None:
        if self._side is not None:
            self._side.close()
