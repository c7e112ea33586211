"""A tier below vLLM's OffloadingConnector. vLLM copies blocks between the GPU and its host memory. This tier moves them between vLLM's host
memory and KVKeep.

    --kv-transfer-config '{"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": {
        "spec_name": "TieringOffloadingSpec", "cpu_bytes_to_use": 8589934592,
        "secondary_tiers": [{"type": "KVKeepTier", "module_path": "kvkeep.connectors.vllm_tier",
            "endpoint": "local:/var/lib/kvkeep?dram=16GiB&nvme=200GiB"}]}}'

vLLM's key (block hash and group) is the key of a block, and a chunk is a part. vLLM calls one method at a time, and usually from its scheduler
thread, so they do not wait. Two other threads make the calls that wait. docs/engines/vllm.md has the options.

A chunk has all layers and ranks, so engines with different numbers of ranks share blocks only with vLLM's
`canonical_layout`, or with MLA. The tier exports only the metrics `tier_probe_mismatches_total`,
`tier_resets_total`, `tier_uncached_requests_total`, `tier_unshared_requests_total` and `tier_unvouched_tokens_total`.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import hashlib
import json
import logging
import math
import os
import queue
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

import kvkeep

from ... import _deprecated
from .. import guard, versions, weights
from ..binding import Binding, unknown_weights
from ..hints import HintReader, SessionHints, in_envelope
from ..identity import Identity, Named, Unknown, digest_of
from ..leases import look_up
from ..memory import Chunks
from ..option_values import Default, microseconds, names, seconds, switch, time_limit
from ..speed import Speed

_import_error = None
try:
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics import OffloadingConnectorStats
    from vllm.v1.core.kv_cache_utils import DEFAULT_NONE_HASH_SEED
    from vllm.v1.kv_offload.base import (
        Locality,
        LookupResult,
        Medium,
        OffloadingCounterMetadata,
        OffloadingEvent,
        get_offload_group_idx,
        make_offload_key,
    )
    from vllm.v1.kv_offload.tiering.base import JobResult, SecondaryTierManager, TransferJob

    from ..finite import NotFiniteWarning
    from ..vllm.adapters import Adapters
    from ..vllm.announcer import Announcer
    from ..vllm.engine import Engine
    from ..vllm.identity import former_id_of
    from ..vllm.lookups import request_name
    from ..vllm.metrics import COUNTERS
    from ..vllm.probe import Probe
    from ..vllm.provenance import Provenance
    from ..vllm.publisher import residence_of
    from ..vllm.releases import Unsupported
    from ..vllm.segments import Spacing
    from ..vllm.settings import adapter_settings_of
    from ..vllm.sharing import Share, Sharing
    from .host_pool import HostPool
    from .releases import CAN_RELEASE_LATER, AsyncLookupManager, TierRequestContext, has_memory, keys_of, origin_of_event
    from .values import chunk_layouts
except Exception as e:
    # The end of this module replaces the class.
    _import_error = e
    SecondaryTierManager = AsyncLookupManager = Medium = object

log = logging.getLogger("vllm.kvkeep")

LOADS, STORES = 0, 1
_MAX_LOOKUP = 1.0
"""Seconds that a lookup can take on its thread. An unreachable server is detected after 0.1 s."""
_SETTLE_EVERY = 0.05
_MAX_TOUCHES_WAITING = 64
"""Maximum number of requests whose touches wait for the server. Further touches are dropped: only the eviction policy uses them."""
_COUNTERS = {f"vllm:kvkeep_tier_{name}": name for name in ("uncached_requests", "unshared_requests", "resets", "probe_mismatches", "unvouched_tokens")}


@dataclass(slots=True)
class _Request:
    """The state of a request."""

    req_id: str
    share: Share
    hints: SessionHints
    keys: dict[tuple[int, int], bytes] = field(default_factory=dict)
    """The keys that were seen so far, by (group, end token)."""
    suffix: bytes | None = None
    """What follows vLLM's key in KVKeep. None: no block of the request was shared so far."""
    request: object | None = None
    with_media: dict[bytes, bytes] = field(default_factory=dict)
    """What takes the place of each of vLLM's keys that was looked up, if the request has images."""


@dataclass(slots=True)
class _Job:
    job: TransferJob
    keys: list[bytes]
    started: float


def _stored_keys(keys: Iterable[bytes], state: _Request, req_context) -> list[bytes]:
    """Returns KVKeep's keys for those of vLLM. The request must have a suffix."""
    if (media := state.share.media).items:
        keys = (media.key(key, req_context.get_offload_key_position(key)) for key in keys)
    return [key + state.suffix for key in keys]


def _safely(otherwise: Callable[..., object]) -> Callable:
    """For methods that use vLLM's objects, whose behaviour no check of a release can see. After an error, the tier neither finds nor stores
    anything, and the method returns `otherwise(tier, ...)`."""

    def wrap(method: Callable) -> Callable:
        @functools.wraps(method)
        def safe(self: KVKeepTier, *args: object, **kwargs: object) -> object:
            try:
                return method(self, *args, **kwargs)
            except Exception:
                if not self._has_failed:
                    log.exception("kvkeep: this engine runs without external cache: the tier's %s failed", method.__name__)
                self._has_failed = True
                return otherwise(self, *args, **kwargs)

        return safe

    return wrap


def _fail(tier: KVKeepTier, job_metadata: TransferJob, *_: object, **__: object) -> None:
    tier._over.append(JobResult(job_metadata.job_id, False))


def _marks_default_limit(constructor: Callable) -> Callable:
    """Lets the constructor tell the default of `max_transfer_seconds` from the same number as an option."""
    defaults = constructor.__kwdefaults__
    defaults["max_transfer_seconds"] = Default(defaults["max_transfer_seconds"])
    return constructor


class _Counting:
    """See `guard.Guarded`."""

    _requests = 0

    def on_new_request(self, req_context) -> TierRequestContext:
        self._requests += 1
        return TierRequestContext()

    def get_stats(self) -> OffloadingConnectorStats:
        stats = OffloadingConnectorStats()
        stats.increase_counter("vllm:kvkeep_tier_uncached_requests", self._requests)
        self._requests = 0
        return stats


class KVKeepTier(SecondaryTierManager, metaclass=guard.Guarded):
    """Stores the chunks of vLLM's host tier in KVKeep.

    `endpoint`, `namespace`, `weights_id`, `update_weights`, `tolerance`, `lease_seconds`, `prefill_us_per_token` and `any_version` are the options
    of the connector (`kvkeep.connectors.vllm.options`). `max_transfer_seconds`: a load or save fails after this time. Unless it is set, only
    the time without progress counts. `adapters`: weights ids of LoRA adapters, by name; the others are computed from their files.
    `locality` and `access_mode`: as for vLLM's own tiers (docs/engines/vllm.md). `trusted_connectors`: as for the connector, and it
    can also name other secondary tiers by their `type`.
    """

    _way = guard.VLLM_TIER
    _counting = _Counting
    medium = getattr(Medium, "STORAGE", None)

    @_deprecated.accepts_options
    @_marks_default_limit
    def __init__(
        self,
        offloading_spec,
        primary_kv_view: memoryview | None = None,
        tier_type: str = "KVKeepTier",
        *,
        endpoint: str | None = None,
        namespace: str | None = None,
        weights_id: str | None = None,
        adapters: dict[str, str] | None = None,
        update_weights: bool = False,
        any_version: bool = False,
        locality: str | None = None,
        access_mode: str | None = None,
        lease_seconds: float | str = 30.0,
        max_transfer_seconds: float | str = 10.0,
        prefill_us_per_token: int | str = 0,
        tolerance: float | None = None,
        trusted_connectors: Sequence[str] | str = (),
        backpressure_detector=None,
        parent_ctx=None,
    ):
        # vLLM passes the access mode only if it is configured.
        more = {} if access_mode is None else {"access_mode": access_mode}
        # Since 0.36, the memory comes in a context.
        parent = primary_kv_view if parent_ctx is None else parent_ctx
        primary_kv_view = getattr(parent, "kv_view", parent)
        super().__init__(offloading_spec, parent, tier_type, backpressure_detector, **more)
        self._way.check(switch("any_version", any_version))
        self.locality = Locality(locality) if locality is not None else None
        config = offloading_spec.config
        self._lease_seconds = seconds("lease_seconds", lease_seconds)
        is_default = isinstance(max_transfer_seconds, Default)
        self._deadline = max_transfer_seconds if is_default else seconds("max_transfer_seconds", max_transfer_seconds)
        self._prefill_us_per_token, self._speed = microseconds("prefill_us_per_token", prefill_us_per_token), Speed()
        update_weights = switch("update_weights", update_weights)
        self._tokens_per_chunk = [group.tokens_per_block * config.cache.blocks_per_chunk for group in config.groups]
        name = versions.name_for_release("vllm", namespace or config.model.name)
        fmt = layout_of(config, name, self.block_size_bytes, min(self._tokens_per_chunk))
        self._engine, adapters = Engine.find(), adapters or {}
        self._binding = _bind(self._engine, endpoint, name, fmt, weights_id, adapters, update_weights)
        self._counts: Counter[str] = Counter()
        self._memory, self._group = primary_kv_view, config.groups[0].group_id
        self._probe = self._sharing = self._announcer = None
        self._values: dict[int, kvkeep.ValueLayout | None] = {}
        self._not_finite = NotFiniteWarning(log)
        self._residence = residence_of(self.locality and self.locality.value)
        may_save = self._binding is not None and access_mode != "read"
        provenance = Provenance(self._engine if may_save else None, names("trusted_connectors", trusted_connectors))
        self._chunk_tokens = {group.group_id: tokens for group, tokens in zip(config.groups, self._tokens_per_chunk)}
        self._host_pool = HostPool(provenance, self._request_of, self._chunk_tokens, primary_kv_view.shape[0])
        self._host_pool.watch(self)
        if self._binding is not None:
            self._start_sharing(self._binding, config, adapters, tolerance, access_mode)
        # vLLM's host memory can have several files.
        address = ctypes.addressof(ctypes.c_char.from_buffer(primary_kv_view.cast("B")))
        self._chunks = Chunks(address, self.block_size_bytes, primary_kv_view.shape[0], log)
        self._requests: dict[str, _Request] = {}
        self._has_failed = False
        self._jobs: dict[int, _Job] = {}
        self._over: list[JobResult] = []
        self._unsettled: list[Callable[[], object]] = []
        """Called when the server cannot write to the memory of a failed load any more."""
        self._looked = 0.0
        events = offloading_spec.kv_events_config.enable_kv_cache_events
        self._events: list[OffloadingEvent] | None = [] if events and self._announcer is None else None
        self._lookups = _Lookups(self)
        self._hints = HintReader(log)
        self._touches: queue.SimpleQueue = queue.SimpleQueue()
        if self._binding is not None:
            threading.Thread(target=self._touch, name="kvkeep-touch", daemon=True).start()

    def _start_sharing(
        self, binding: Binding, config, adapters: dict[str, str], tolerance: float | None, access_mode: str | None
    ) -> None:
        def count(name: str) -> None:
            self._counts[name] += 1

        engine = self._engine
        self._probe = Probe(engine, binding, self._tokens_per_chunk[0], tolerance, _MAX_LOOKUP, count)
        if access_mode == "read":
            self._probe.skip("vLLM gives no blocks to a tier that may only read")
        elif len({len(group.layer_names) for group in config.groups}) > 1 or len(self._probe.value_types) > 1:
            self._probe.skip("its chunks contain padding, or values of several types")
        named = {name: what for name, what in adapters.items() if not os.path.isdir(what)}
        known = Adapters(binding, engine and adapter_settings_of(engine.config), named, "adapters", lambda *_: b"")
        self._sharing = Sharing(known, self._probe, _MAX_LOOKUP, count, has_host_cache=True)
        if engine is not None:
            self._values = chunk_layouts(config, self.block_size_bytes, engine.workers({}).page_values())
            engine.watch(self._sharing)
            engine.time_steps(self._speed)
            if engine.publishes_events and access_mode != "write":
                self._start_announcer(engine, binding)

    def _start_announcer(self, engine: Engine, binding: Binding) -> None:
        with contextlib.suppress(Unsupported):
            if spacing := Spacing.of(engine.config, engine.kv_cache_config, self._chunk_tokens):
                self._announcer = Announcer(engine, binding, spacing, 0, self._residence, self._sharing.has_ended)
                self._announced_group = make_offload_key(b"", spacing.group)

    @property
    def _namespace(self) -> kvkeep.Namespace:
        """There is one as soon as a request has a suffix."""
        return self._binding.namespace

    def _suffix(self, req_context) -> bytes | None:
        """Returns what follows vLLM's keys in a call that starts now. None: the blocks of this request are not shared."""
        if self._sharing is None or self._has_failed or self._binding.usable is None:
            return None
        state = self._state(req_context)
        suffix = self._sharing.suffix(state.share)
        if suffix is not None:
            state.suffix = suffix
        return suffix

    def _state(self, req_context) -> _Request:
        """vLLM makes no call for a request after `on_request_finished`, which removes its state."""
        if (state := self._requests.get(req_context.req_id)) is None:
            params = req_context.kv_transfer_params if isinstance(req_context.kv_transfer_params, dict) else {}
            hints = self._hints.read(params.get("kvkeep", in_envelope(req_context.kv_hints)))
            if request := self._engine and self._engine.request(req_context.req_id):
                share = self._sharing.admit(request)
            else:
                # Another tier makes requests for its peers, and they do not name their adapters.
                share = Share(None) if self._engine and self._engine.config.lora_config else self._sharing.admit_plain()
            state = self._requests[req_context.req_id] = _Request(req_context.req_id, share, hints, request=request)
        return state

    def _request_of(self, req_context) -> object | None:
        return self._state(req_context).request if self._sharing is not None else None

    # Lookups.

    @_safely(lambda *_, **__: LookupResult.MISS)
    def lookup(self, key: bytes, req_context) -> LookupResult:
        if self._sharing is None or self._has_failed:
            return LookupResult.MISS
        state = self._state(req_context)
        if self._sharing.must_wait(state.share):
            return LookupResult.RETRY
        # The whole check is too slow for each key. The load repeats it.
        is_known = state.suffix is not None and self._sharing.is_current(state.share)
        if not is_known and self._suffix(req_context) is None:
            return LookupResult.MISS
        end = self._remember(key, req_context)
        if state.share.media.items and key not in state.with_media:
            state.with_media[key] = state.share.media.key(key, end)
        # The state goes along as the context, because other requests can wait for this lookup after its own has finished.
        found = self._lookups.lookup(key, state)
        return LookupResult.RETRY if found is None else LookupResult.HIT if found else LookupResult.MISS

    def are_there(self, keys: list[bytes], request_id: str, hints: SessionHints = SessionHints()) -> list[bool]:
        """Takes a lease on cached blocks, so that the next load finds them. Runs on the thread of lookups."""
        call = kvkeep.Call(request_name(request_id), deadline=_MAX_LOOKUP, info=hints.info())
        # The load follows immediately, so the blocks need no space in the server's DRAM before it.
        return look_up(self._namespace, keys, self._lease_seconds, call, promote=False)[0]

    @_safely(lambda *_, **__: TierRequestContext())
    def on_new_request(self, req_context) -> TierRequestContext:
        if self._has_failed or self._sharing is None or self._sharing.has_ended() or self._binding.problem is not None:
            self._counts["uncached_requests"] += 1
        if self._has_failed:
            self._counts["unshared_requests"] += 1
        elif self._sharing is not None:
            self._state(req_context)
        return TierRequestContext()

    @_safely(lambda *_, **__: None)
    def on_request_finished(self, req_context) -> None:
        if req_context.req_id not in self._requests:
            return
        suffix, state = self._suffix(req_context), self._requests.pop(req_context.req_id)
        self._lookups.cleanup(state.req_id)
        self._sharing.finish(state.share)
        if state.suffix is not None:
            self._namespace.release(requests=[request_name(state.req_id)])
        if self._announcer is not None and suffix is not None and state.request:
            self._announcer.add(state.request, self._announced_group + suffix)
        # The thread of lookups keeps the state of its last one.
        state.request = None
        # The server does not see which blocks vLLM had in its own memory.
        if suffix is not None and self._touches.qsize() < _MAX_TOUCHES_WAITING:
            self._touches.put((state.req_id, _stored_keys(keys_of(req_context), state, req_context), state.hints))

    @_safely(lambda *_, **__: None)
    def on_schedule_end(self, context) -> None:
        self._lookups.flush()
        if self._probe is not None:
            self._probe.after_step(is_idle=False)

    # Transfers.

    @_safely(_fail)
    def submit_store(self, job_metadata: TransferJob) -> None:
        if self._probe is not None and self._probe.is_request(job_metadata.req_context.req_id):
            self._read_probe(job_metadata)
            return
        keys = self._vouched_keys(job_metadata)

        def submit(common: tuple, suffix: bytes) -> int | None:
            context = job_metadata.req_context
            parent, ordered = self._parent(keys, context)
            return self._namespace.submit_put(
                *common,
                queue=STORES,
                key_len=len(keys[0] + suffix),
                parent=parent and _stored_keys([parent], self._state(context), context)[0],
                unordered=not ordered,
                values=[self._values.get(get_offload_group_idx(key)) for key in keys],
                call=self._call(job_metadata),
            )

        self._submit(job_metadata, keys, submit)

    def _vouched_keys(self, job: TransferJob) -> list[bytes]:
        """Counts the others."""
        unvouched = self._host_pool.unvouched_among(job.keys, job.req_context)
        tokens = self._tokens_per_chunk[0] * sum(get_offload_group_idx(key) == self._group for key in unvouched)
        if tokens and self._suffix(job.req_context) is not None:
            self._counts["unvouched_tokens"] += tokens
            self._namespace.report_prompt(None, blocks=0, own=0, unvouched_tokens=tokens)
        return [key for key in job.keys if key not in unvouched]

    def _read_probe(self, job: TransferJob) -> None:
        for key, chunk in zip(job.keys, job.chunk_ids):
            if (get_offload_group_idx(key), job.req_context.get_offload_key_position(key)) == (self._group, self._probe.tokens):
                first = int(chunk) * self.block_size_bytes
                self._probe.compare_bytes(bytearray(self._memory.cast("B")[first : first + self.block_size_bytes]))
        self._over.append(JobResult(job.job_id, True, transfer_bytes=0))

    @_safely(_fail)
    def submit_load(self, job_metadata: TransferJob) -> None:
        keys = list(job_metadata.keys) if has_memory(job_metadata) else []
        self._host_pool.forget(keys)
        self._submit(
            job_metadata,
            keys,
            lambda common, suffix: self._namespace.submit_get(
                *common, queue=LOADS, key_len=len(keys[0] + suffix), call=self._call(job_metadata)
            ),
        )

    def _submit(self, job: TransferJob, keys: list[bytes], submit) -> None:
        ticket = None
        if keys and (suffix := self._suffix(job.req_context)) is not None:
            try:
                chunks = dict(zip(job.keys, job.chunk_ids))
                buffers = self._chunks.buffers([int(chunks[key]) for key in keys])
                stored = _stored_keys(keys, self._state(job.req_context), job.req_context)
                ticket = submit((b"".join(stored), *buffers), suffix)
            except (kvkeep.Error, TypeError, ValueError):
                log.exception("kvkeep: a transfer failed")
        if ticket is None:
            if job.is_promotion:
                self._lookups.mark_miss(keys)
            self._over.append(JobResult(job.job_id, not keys, transfer_bytes=0))
        else:
            self._jobs[ticket] = _Job(job, keys, time.monotonic())

    def _call(self, job: TransferJob) -> kvkeep.Call:
        hints = self._state(job.req_context).hints
        return kvkeep.Call(
            request_name(job.req_context.req_id),
            **time_limit(self._deadline),
            info=hints.info(),
            label=hints.session,
            compute_us_per_token=self._speed.for_call(self._prefill_us_per_token),
        )

    def get_finished_jobs(self) -> Iterable[JobResult]:
        if self._jobs:
            self._collect(self._namespace.poll(LOADS, 512))
            self._collect(self._namespace.poll(STORES, 512))
        if self._unsettled and time.monotonic() - self._looked > _SETTLE_EVERY:
            self._looked = time.monotonic()
            if self._namespace.settle(0.0):
                self._release_settled()
        over, self._over = self._over, []
        return over

    def _collect(self, completions) -> None:
        for done in completions:
            running = self._jobs.pop(done.ticket, None)
            if running is None:
                continue
            job, took = running.job, time.monotonic() - running.started
            if done.get_result is not None:
                hits = [status == kvkeep.HIT for status in done.get_result.statuses]
                good = [key for key, hit in zip(running.keys, hits) if hit]
                self._lookups.mark_miss([key for key, hit in zip(running.keys, hits) if not hit])
                result = JobResult(
                    job.job_id, all(hits), None if all(hits) else good, took, sum(done.get_result.lengths)
                )
                if done.get_result.in_doubt:
                    # vLLM reuses these chunks after this result, but the server can still write to one of them.
                    if not CAN_RELEASE_LATER:
                        self._unsettled.append(lambda late=result: self._over.append(late))
                        continue
                    result.deferred_release = threading.Event()
                    self._unsettled.append(result.deferred_release.set)
            else:
                self._not_finite.after(done.put_result)
                kept = done.put_result.kept if done.put_result is not None else 0
                if why := done.error if done.put_result is None else done.put_result.error:
                    log.info("kvkeep: %d of %d chunks were stored: %s", kept, len(running.keys), why)
                # vLLM measures the speed of the tier with the chunks that were not stored before.
                written = done.put_result.outcomes.count(kvkeep.STORED) if done.put_result is not None else 0
                result = JobResult(
                    job.job_id, kept == len(running.keys), None, took, written * self.block_size_bytes
                )
                if kept:
                    self._lookups.mark_stored(running.keys[:kept])
                if self._events is not None and kept:
                    more = origin_of_event(job.req_context, running.keys[:kept])
                    more["ownership"] = self._residence["ownership"]
                    self._events.append(OffloadingEvent(running.keys[:kept], Medium.STORAGE, False, self.locality, **more))
            self._over.append(result)

    def _release_settled(self) -> None:
        for release in self._unsettled:
            release()
        self._unsettled = []

    def has_pending_work(self) -> bool:
        return bool(self._jobs or self._over)

    def drain_jobs(self) -> None:
        # vLLM reuses the memory next, and the SDK ends a transfer that makes no progress.
        until = math.inf if isinstance(self._deadline, Default) else time.monotonic() + self._deadline + 1
        while self._jobs and time.monotonic() < until:
            for each in (LOADS, STORES):
                self._collect(self._namespace.wait(each, 512, 0.01))
        while self._unsettled and not self._namespace.settle(1.0):
            log.warning("kvkeep: waiting for the server, which can still write to vLLM's host memory")
        self._release_settled()
        # An engine drains its tiers only when it resets its connector.
        if self._engine is not None and self._sharing is not None:
            self._sharing.on_new_weights()

    @classmethod
    def build_metric_definitions(cls, extra_config) -> dict[str, OffloadingCounterMetadata]:
        cls._way.export_misfit(extra_config)
        return {metric: OffloadingCounterMetadata(documentation=COUNTERS[name]) for metric, name in _COUNTERS.items()}

    def get_stats(self) -> OffloadingConnectorStats | None:
        if not self._counts:
            return None
        stats = OffloadingConnectorStats()
        for metric, name in _COUNTERS.items():
            stats.increase_counter(metric, self._counts.pop(name, 0))
        return stats

    def take_events(self) -> Iterable[OffloadingEvent]:
        if not self._events:
            return ()
        events, self._events = self._events, []
        return events

    def shutdown(self) -> None:
        self._touches.put(None)
        self._lookups.shutdown()
        if self._announcer is not None:
            self._announcer.close()
        if self._binding is not None:
            self._sharing.close()
            self._binding.close()

    # Order of the keys.

    def _remember(self, key: bytes, req_context) -> int | None:
        if (block := req_context.get_offload_key_position(key)) is not None:
            self._state(req_context).keys[(get_offload_group_idx(key), block)] = key
        return block

    def _parent(self, keys: list[bytes], req_context) -> tuple[bytes | None, bool]:
        """Returns the key of the chunk before the first one, and whether the chunks are consecutive."""
        blocks = [self._remember(key, req_context) for key in keys]
        groups = {get_offload_group_idx(key) for key in keys}
        if len(groups) != 1 or None in blocks:
            return None, False
        group = groups.pop()
        step = self._tokens_per_chunk[group] if group < len(self._tokens_per_chunk) else self._tokens_per_chunk[0]
        if any(b - a != step for a, b in zip(blocks, blocks[1:])):
            return None, False
        if blocks[0] == step:
            return None, True
        before = self._state(req_context).keys.get((group, blocks[0] - step))
        return before, before is not None

    def _touch(self) -> None:
        """Counts the blocks of finished requests as used."""
        while (finished := self._touches.get()) is not None:
            request_id, keys, hints = finished
            if not keys:
                continue
            try:
                # Leased blocks count as used already, so the request id prevents that they are counted twice.
                self._namespace.touch(keys, call=kvkeep.Call(request_name(request_id), info=hints.info()))
            except kvkeep.Error as e:
                log.warning("kvkeep: a touch was refused: %s", e)


class _Lookups(AsyncLookupManager):
    """Makes one lookup per step, on its own thread."""

    def __init__(self, tier: KVKeepTier):
        self._tier = tier
        super().__init__("kvkeep")

    def batch_lookup(self, keys: list[bytes], state: _Request) -> Iterable[bool]:
        return self._tier.are_there([state.with_media.get(key, key) + state.suffix for key in keys], state.req_id, state.hints)

    def mark_stored(self, keys: list[bytes]) -> None:
        """Corrects results of lookups that were made before these keys were stored. vLLM can do this since 0.34."""
        if hasattr(self, "mark_present"):
            self.mark_present(keys)


def _bind(
    engine: Engine | None,
    endpoint: str | None,
    name: str,
    fmt: kvkeep.KvLayout,
    weights_id: str | None,
    adapters: dict[str, str],
    update_weights: bool,
) -> Binding | None:
    """Starts to look for the namespace. None: the engine cannot share blocks, and a warning says why."""
    client = kvkeep.Client(endpoint, name="vllm tier")
    try:
        if engine is not None:
            identity = engine.identity(weights_id)
        elif weights_id:
            identity = Identity(digest_of(None), (Named(weights_id),))
        else:
            raise Unknown("the tier was not created by vLLM's engine")
    except Unknown as e:
        log.warning("%s", unknown_weights(e))
        return None
    if engine is not None and not engine.is_on_one_host():
        log.warning("kvkeep: nothing is cached: a tier sees only the ranks of one host. Use KVKeepConnector for this engine")
        return None
    if engine is not None and not engine.has_equal_stages():
        # Each worker divides the pool by the size of its own blocks, so a chunk as the tier sees it has bytes of other chunks.
        log.warning("kvkeep: nothing is cached: vLLM's host pool mixes up the blocks of unequal pipeline stages. Use KVKeepConnector for this engine")
        return None
    model_id = functools.partial(former_id_of, engine and engine.config, weights_id)
    return Binding(
        client,
        name,
        fmt,
        identity,
        log,
        former_id=lambda: weights_id_of(model_id(), adapters),
        is_named=bool(weights_id),
        update_weights=update_weights,
        queues=2,
        max_in_flight=512,
    )


def weights_id_of(model: str | None, adapters: dict[str, str]) -> str | None:
    """Returns the weights id with which KVKeep 0.2 registered a tier: it combines those of the model and of the option `adapters`."""
    if model is None or not adapters:
        return model
    known = {name: weights.of_weights(what) if os.path.isdir(what) else what for name, what in adapters.items()}
    if None in known.values():
        return None
    return hashlib.blake2b(json.dumps([model, known], sort_keys=True).encode(), digest_size=16).hexdigest()


def layout_of(config, name: str, chunk_bytes: int, tokens_per_block: int) -> kvkeep.KvLayout:
    """A chunk is one part. It has all layers of one KV-cache group, and all ranks of the engine."""
    parallel = config.parallel
    # If all ranks have the same bytes (MLA), vLLM keeps one copy for all of them. Otherwise, the order of the bytes depends on the number of ranks,
    # except in the canonical layout. Until 0.34, `is_parallelism_agnostic` ignores this.
    is_in_order = config.canonical_layout or parallel.world_size == 1
    free = config.replicated_layout or (parallel.is_parallelism_agnostic and is_in_order)
    canonical = "-canonical" if config.canonical_layout else ""
    return kvkeep.KvLayout(
        name,
        [kvkeep.Group(tokens_per_block, chunk_bytes)],
        dtype=config.model.dtype,
        memory_layout=f"vllm-offload-{config.kv_cache_layout}{canonical}",
        hash_algorithm="vllm-offload-key",
        hash_seed=os.getenv("PYTHONHASHSEED", DEFAULT_NONE_HASH_SEED),
        tokens_per_block=tokens_per_block,
        tp=1 if free else parallel.tp_size,
        pp=1 if free else parallel.pp_size,
        cp=1 if free else parallel.pcp_size * parallel.dcp_size,
        canonical=free,
    )


if _import_error is not None:
    KVKeepTier = guard.VLLM_TIER.substitute(_import_error)
