"""The scheduler's side of the connector. It decides which blocks to load and save. Nothing here waits for the server.

Requests with the same prefix share one load. If a load fails, a model with only full attention keeps the blocks
that have arrived and computes the rest. With other models, vLLM computes the whole prompt.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
import operator
import threading
import time

from .. import weights
from ..binding import Binding
from ..comparison import Sketch
from ..conversations import Conversations, session_durability
from ..hints import HintReader, in_envelope
from ..loads import Loads
from ..option_values import Default
from ..speed import Speed
from .adapters import Adapters
from .announcer import Announcer
from .checkpoints import ComingStates
from .disk_loads import DiskLoads
from .engine import Engine
from .handover import Handovers
from .layout import Shape
from .limits import RequestLimits
from .lookups import Found, Lookups, answer_within, request_name, worth_waiting
from .messages import Load, Step, WorkerReport
from .metrics import Stats
from .options import Options
from .prefetches import Prefetches
from .probe import Probe
from .prompt_report import PromptReport
from .provenance import Provenance
from .publisher import residence_of
from .releases import may_load, mixes_up_adapters
from .request_state import RequestKeys, RequestState
from .saver import CROWD, Saver
from .saves import Saves
from .segments import Spacing
from .settings import adapter_settings_of
from .sharing import Sharing
from .workers import Workers

log = logging.getLogger("vllm.kvkeep")

QUEUES = 3
"""For lookups, handovers and prefetches."""
_AHEAD = 256
"""So many waiting requests are looked up before vLLM asks for them. The others follow as the queue advances."""
_ASKING_SECONDS = 0.002
"""No further lookup begins ahead in a step once lookups have taken this much of the scheduler's time."""


class SchedulerSide:
    """Used by vLLM's scheduler thread only."""

    def __init__(self, options: Options, shape: Shape, binding: Binding, engine: Engine | None, vllm_config):
        durability = session_durability(options.durability, options.durable_sessions, options.persistent_sessions)
        # The role is about KV cache. Behind a prefill engine, only the consumer knows the token ids of an answer.
        self._saves_turns = options.save
        if vllm_config.kv_transfer_config.kv_role == "kv_consumer":
            log.info('kvkeep: this engine saves no blocks, because its kv_role is "kv_consumer"')
            options = dataclasses.replace(options, save=False)
        self._options, self._shape, self._binding = options, shape, binding
        self.stats = Stats()
        self._lookups = Lookups(binding, self.stats, options.lease_seconds)
        self._saves = Saves(shape.stages * shape.workers_per_stage)
        self._handovers = Handovers(binding, options.handover_seconds, options.lease_seconds, self.stats.count)
        # Among several connectors, another one usually hands over.
        is_alone = engine is None or engine.has_only(vllm_config.kv_transfer_config)
        self._may_hand_over = options.save and (is_alone or vllm_config.kv_transfer_config.kv_role == "kv_producer")
        self._requests: dict[str, RequestState] = {}
        self._hints = HintReader(log)
        self._step = Step()
        self._reused: set[int] = set()
        self._unasked: dict[str, RequestState] = {}
        self._loading: set[str] = set()
        """Requests that hold the blocks of a load, and have not run since. vLLM keeps aborted ones until the load ends."""
        self._coming = ComingStates(shape)
        self._asking = 0.0
        self._probes: list[Sketch | None] = []
        self._engine = engine
        self._doubts: dict[int, int] = {}
        self._speed = Speed()
        self._loads = Loads(shape.tokens_per_block, self._compute_seconds, all(group.rule == "all" for group in shape.groups))
        # Windows and states free their blocks while a step can still use them.
        self._is_freed_whole = shape.is_plain and engine is not None
        self._saves_rest = options.save and engine is not None and not shape.has_states
        self._mixes_up_adapters = mixes_up_adapters(vllm_config)
        self._shutdown_timeout = getattr(vllm_config, "shutdown_timeout", 0)
        self._conversations = Conversations(
            lambda: binding.usable, self.stats.count, log, durability=durability, max_save_seconds=options.max_save_seconds
        )
        named = options.adapter_weights_ids

        def former_suffix(name: str, path: str) -> bytes | None:
            former = named.get(name) or weights.of_weights(path)
            return weights.short(former) if former else None

        adapters = Adapters(binding, adapter_settings_of(vllm_config), named, "adapter_weights_ids", former_suffix)
        self._probe = Probe(engine, binding, shape.aligned_to, options.tolerance, options.max_lookup_seconds, self.stats.count)
        self._sharing = Sharing(adapters, self._probe, options.max_lookup_seconds, self.stats.count, self._forget_loads)
        self._keys = RequestKeys(shape, self._sharing)
        prefetches = Prefetches(binding, self._lookups.disk, options.max_load_seconds)
        self._disk_loads = DiskLoads(shape, self._keys, self._requests, self._loads, self._lookups.disk, prefetches, self._compute_seconds)
        provenance = Provenance(engine if options.save else None, options.trusted_connectors)
        provenance.watch(lambda connector: connector._kv_transfer_config is vllm_config.kv_transfer_config)
        self._saver = Saver(shape, self._keys, self._saves, self._handovers, provenance, binding, self.stats)
        if engine is not None:
            workers = engine.workers(vllm_config.kv_transfer_config.kv_connector_extra_config)
            engine.before_reset(functools.partial(self._release_blocks, workers, is_alone))
            engine.watch(self._sharing)
            engine.time_steps(self._speed)
        self._announcer = self._start_announcer(engine) if engine and engine.publishes_events and options.load else None

    def _start_announcer(self, engine: Engine) -> Announcer | None:
        sizes = {group.number: self._shape.tokens_per_block for group in self._shape.groups}
        if (spacing := Spacing.of(engine.config, engine.kv_cache_config, sizes)) is None:
            return None
        group, residence = list(sizes).index(spacing.group), residence_of(self._options.locality)
        return Announcer(engine, self._binding, spacing, group, residence, self._sharing.has_ended)

    # vLLM calls these methods.

    def final_problem(self) -> str | None:
        """Returns why this engine will never have a namespace, if that is certain."""
        return self._binding.problem if self._binding.has_given_up else None

    def on_new_request(self, request) -> None:
        self.stats.count("uncached_requests", self._binding.problem is not None or self._sharing.has_ended())
        params = request.kv_transfer_params if isinstance(request.kv_transfer_params, dict) else {}
        hints = self._hints.read(params.get("kvkeep", in_envelope(request.kv_hints)), request.session_id)
        limits = RequestLimits.of(params, self._options.locality)
        traceparent = (request.trace_headers or {}).get("traceparent", "")
        state = RequestState(request, self._sharing.admit(request), hints, 0, limits, traceparent)
        self._requests[request.request_id] = state
        state.info = hints.info(request.num_tokens)
        state.hands_over = self._may_hand_over and params.get("do_remote_decode") is True
        if self._may_load(state):
            state.handover = self._handovers.expect(request.request_id, params, lambda tokens: self._promised(state, tokens))
            if state.handover is None and self._binding.usable is not None:
                self._unasked[request.request_id] = state
                self._ask_ahead()

    def matched_tokens(self, request, local_tokens: int) -> tuple[int | None, bool]:
        state = self._requests.get(request.request_id)
        if state is None:
            return 0, False
        state.local_tokens, state.load_from = local_tokens, None
        # A request that only saves waits too, because it could end before it may save.
        if self._sharing.must_wait(state.share):
            return None, False
        if state.has_failed or not self._may_load(state):
            return 0, False
        if self._binding.usable is None or self._sharing.suffix(state.share) is None:
            self._count_unshared(state)
            return 0, False
        if self._awaits_handover(state):
            return None, False
        found = self._lookups.answer(request.request_id, wait=not state.asked_before)
        state.asked_before = True
        if found is None:
            if self._lookups.is_pending(request.request_id) or self._ask(state):
                return None, False
            return 0, False
        if state.report is not None:
            state.report.note(found.prefix)
        tokens, is_async = self._promise(state, found)
        if tokens is None or self._coming.serve(request, local_tokens + tokens):
            return None, False
        if self._options.save and self._shape.checkpoint_blocks:
            self._saver.find_branch(state, found, local_tokens + tokens)
        return tokens, is_async

    def after_alloc(self, request, blocks, external_tokens: int) -> None:
        state = self._requests.get(request.request_id)
        if state is None:
            return
        # The lookup before this call has its own lease.
        self._handovers.end(request.request_id)
        ids = blocks.get_block_ids()
        first_new = {group.number: state.local_tokens // group.block_tokens for group in self._shape.groups}
        self._reused.update(*(table[first_new.get(number, 0) :] for number, table in enumerate(ids)))
        self._unasked.pop(request.request_id, None)
        self._disk_loads.forget(request.request_id)
        is_loaded = external_tokens > 0 and state.load_from is not None
        if not state.is_counted:
            state.is_counted = True
            self.stats.count("lookup_hit_tokens", state.hit_tokens)
            self.stats.count("recomputed_by_advice", int(state.is_advised_to_compute))
            self.stats.count("loads", int(is_loaded))
            if state.report is not None:
                state.report.own = state.local_tokens // self._shape.tokens_per_block
                state.report.is_disk_busy = state.is_disk_busy
        self._coming.add(state)
        if is_loaded:
            self._loading.add(request.request_id)
            if state.disk_seconds:
                self._lookups.disk.add(time.monotonic(), state.disk_seconds)
            first, allocated = state.load_from, (state.local_tokens + external_tokens) // self._shape.tokens_per_block
            tiers = state.load_tiers[: allocated - first]
            if state.report is not None:
                state.report.requested = first + len(tiers)
            end, may_cut = first + len(tiers), isinstance(self._options.max_load_seconds, Default) and not self._must_load(state)
            self._loads.begin(request.request_id, self._keys.between(state, first, first + 1), first, tiers, time.monotonic(), may_cut)
            self._step.loads.append(
                Load(
                    request.request_id,
                    self._keys.blocks(state, first, end, self._shape.ids_to_load(ids, first, end)),
                    state.request.num_prompt_tokens,
                    state.hints,
                    self._speed.for_call(self._options.prefill_us_per_token),
                    state.traceparent,
                )
            )
        else:
            self._loading.discard(request.request_id)
            self._lookups.forget(request.request_id)
            self._report(state)
        state.load_from = None

    def build_step(self, out) -> Step:
        if self._mixes_up_adapters and len({self._requests[each].share.adapter is None for each in out.num_scheduled_tokens}) > 1:
            self._sharing.on_mixed_up_adapters()
        cached = out.scheduled_cached_reqs
        # Since 0.34, these have other requests only.
        resumed = getattr(cached, "resumed_req_ids", ())
        for request_id, new in zip(cached.req_ids, cached.new_block_ids):
            if new is not None and request_id not in resumed:
                self._reused.update(*new)
        self._reused.update(copy.dst_block_id for copy in out.kv_cache_block_copies or ())
        self._step.fences, self._reused = self._saves.that_read(self._reused), set()
        self._step.saves += self._saves.fill_holes(self._binding.usable is not None and not self._sharing.has_ended())
        if out.kv_connector_block_state is not None:
            block_ids = self._engine.block_tables if self._engine else out.kv_connector_block_state.resolve_block_ids
            requests, per_block = self._requests, self._shape.tokens_per_block
            gathers = self._is_freed_whole and len(out.num_scheduled_tokens) >= CROWD
            for request_id, tokens in out.num_scheduled_tokens.items():
                state = requests.get(request_id)
                full = (state.request.num_computed_tokens + tokens) // per_block if state else 0
                if not full or full <= state.saved or (gathers and (full == state.filled or self._saver.gather(state, full))):
                    continue
                if self._probe.is_request(request_id):
                    self._read_probe(request_id, tokens, block_ids)
                elif self._options.save:
                    self._saver.save(state, tokens, block_ids)
            for request_id, offers in out.kv_connector_block_state.boundary_state_offloads.items():
                if self._options.save and request_id in requests and not self._probe.is_request(request_id):
                    self._saver.save_states(requests[request_id], offers)
        step, self._step = self._step, Step()
        step.saves += self._saver.begin_planned()
        step.idle = out.total_num_scheduled_tokens == 0
        step.cuts = self._loads.after_step(len(out.num_scheduled_tokens), time.monotonic())
        step.loads_at_once = self._is_freed_whole and self._engine.frees_after_steps
        self._ask_ahead()
        self._asking = 0.0
        self._lookups.after_step(step.idle)
        self._disk_loads.after_step()
        self._handovers.after_step(step.idle)
        self._probe.after_step(step.idle)
        return step

    def update(self, output) -> None:
        report = output.kv_connector_worker_meta
        if isinstance(report, WorkerReport):
            for request_id, seconds in report.loaded:
                self._loads.report(request_id, seconds)
            for request_id, reason in report.failures.items():
                if (state := self._requests.get(request_id)) and state.report is not None:
                    state.report.load_failure = state.report.load_failure or reason
            self._compare_probes(report.probes)
            for ended in self._saves.end(report):
                self._saver.end(ended)
            self._doubt(report)
        for request_id in output.failed_recving or ():
            if state := self._requests.get(request_id):
                state.has_failed = True
        for request_id in output.finished_recving or ():
            self._loaded(request_id)
        self._loading = {request_id for request_id in self._loading if self._engine and self._engine.request(request_id)}
        self._lookups.report_speed(self._speed.for_call())

    def finished(self, request) -> dict | None:
        """Returns the `kv_transfer_params` of the answer."""
        state = self._requests.pop(request.request_id, None)
        if state is None:
            return None
        self._unasked.pop(request.request_id, None)
        self._lookups.forget(request.request_id)
        self._disk_loads.forget(request.request_id)
        self._report(state)
        self._handovers.end(request.request_id)
        if self._saves_rest:
            self._saver.save_rest(state, self._engine.block_tables)
        self._saver.count_unvouched(state)
        self._sharing.finish(state.share)
        if self._announcer is not None and (suffix := self._sharing.suffix(state.share)) is not None:
            self._announcer.add(request, suffix)
        blocks = self._saver.usable_blocks(state) if self._sharing.is_public(state.share) else 0
        if state.hints.session and (self._saves_turns or state.saved):
            if state.saving and self._shape.checkpoint_blocks:
                state.all_saved = threading.Event()
            # If no other engine can find the blocks, the session still gets the token ids.
            self._conversations.append(state.hints, request.all_token_ids, self._keys.between(state, 0, blocks), state.key_len, state.all_saved)
        if not state.hands_over:
            return None
        self._saver.protect(state)
        return self._handovers.transfer_params(blocks * self._shape.tokens_per_block)

    def reset(self) -> None:
        self._sharing.on_new_weights()

    def _release_blocks(self, workers: Workers, is_alone: bool, preempts: bool) -> bool:
        self._saver.release_blocks()
        if not (self._loading or self._engine.frees_after_steps) or not workers.finish_loads():
            return False
        for request in filter(None, map(self._engine.request, self._loading)):
            if preempts or request.is_finished():
                self._loaded(request.request_id)
                self._engine.take_blocks(request)
        return is_alone

    def _forget_loads(self) -> None:
        self._step.fail_loads = True
        for request_id in self._requests:
            self._lookups.forget(request_id)
            self._disk_loads.forget(request_id)

    def has_work(self) -> bool:
        """Returns whether vLLM should continue to run steps without requests, so that the workers can report their saves."""
        return bool(self._saves)

    def bind_pool(self, pool) -> None:
        self._saves.bind(pool)
        self._disk_loads.cache_tokens = pool.num_gpu_blocks * self._shape.tokens_per_block // len(self._shape.lanes)
        if self._saves_rest and self._shape.windows:
            size = self._shape.tokens_per_block
            overhang = 1 + max(-tokens % size if tokens > size else 0 for tokens in self._shape.windows.values())
            self._engine.keep_windows(self._shape.aligned_to, size // self._shape.hashes_per_block, overhang)

    def close(self) -> None:
        if self._announcer is not None:
            self._announcer.close()
        self._sharing.close()
        self._conversations.close(self._shutdown_timeout)
        self._binding.stop()

    # Loading.

    def _may_load(self, state: RequestState) -> bool:
        return self._options.load and state.limits.may_load and may_load(state.request)

    def _report(self, state: RequestState, valid: int | None = None) -> None:
        report = state.report
        state.report = None
        if report is not None and (namespace := self._binding.usable) is not None:
            report.send(namespace, valid)

    def _ask_ahead(self) -> None:
        while self._unasked and self._lookups.requests < _AHEAD and self._asking <= _ASKING_SECONDS:
            self._ask(next(iter(self._unasked.values())))

    def _ask(self, state: RequestState, max_tokens: int | None = None) -> bool:
        began, request_id = time.thread_time(), state.request.request_id
        self._unasked.pop(request_id, None)
        # The engine must compute at least one token.
        blocks = self._keys.whole_blocks(state, max_tokens or state.request.num_tokens - 1)
        if blocks <= 0 or self._binding.usable is None or not self._keys.extend(state):
            return False
        keys = self._keys.between(state, 0, blocks)
        tokens = blocks * self._shape.tokens_per_block
        us_per_token = None if state.handover else self._speed.us_per_token
        within = answer_within(tokens, us_per_token, self._options.max_lookup_seconds)
        session = state.hints.session if state.hints.store else ""
        recall = worth_waiting(tokens, us_per_token, self._options.max_lookup_seconds)
        is_first, state.is_looked_up = not state.is_looked_up, True
        if is_first:
            state.report = PromptReport(blocks, request=request_name(state.request.request_id))
        is_asked = self._lookups.ask(request_id, keys, state.key_len, state.info, within, state.traceparent, session, recall, is_first)
        self._asking += time.thread_time() - began
        return is_asked

    def _awaits_handover(self, state: RequestState) -> bool:
        handover = state.handover
        is_needed = handover is not None and min(handover.tokens, state.request.num_tokens - 1) > state.local_tokens
        return is_needed and self._handovers.must_wait(handover)

    def _promised(self, state: RequestState, tokens: int) -> tuple[bytes, int, int] | None:
        blocks = self._keys.whole_blocks(state, tokens)
        if blocks <= 0 or not self._keys.extend(state):
            return None
        return self._keys.between(state, 0, blocks), state.key_len, blocks * self._shape.tokens_per_block

    def _count_unshared(self, state: RequestState) -> None:
        # Requests that were refused when they arrived are counted already.
        if not state.asked_before and state.share.salt is not None and state.request.num_tokens > self._shape.tokens_per_block:
            if self._binding.usable is None:
                self.stats.count("lookups")
                self.stats.count("lookup_unreachable")
            else:
                self.stats.count("unshared_requests")
        state.asked_before = True

    def _promise(self, state: RequestState, found: Found) -> tuple[int | None, bool]:
        prefix, per_block = found.prefix, self._shape.tokens_per_block
        end = prefix.prefix_tokens
        if state.limits.load_tokens is not None:
            end = min(end, state.local_tokens + state.limits.load_tokens)
        end -= end % self._shape.aligned_to
        tokens = max(0, end - state.local_tokens)
        state.saved, state.known_at = max(state.saved if state.is_counted else 0, prefix.prefix_blocks), found.asked_at
        state.hit_tokens, state.is_advised_to_compute = tokens, False
        state.is_disk_busy = False
        state.with_state = max(state.with_state, prefix.prefix_blocks)
        state.with_window = max(state.with_window if state.is_counted else 0, prefix.prefix_blocks)
        if tokens < max(self._options.min_load_tokens, 1):
            return 0, False
        if self._shape.checkpoint_blocks and end < prefix.prefix_tokens:
            # Only another lookup can find the last checkpoint within the limit.
            return None if self._ask(state, end) else 0, False
        first, last = state.local_tokens // per_block, end // per_block
        if self._loads.is_loading(self._keys.between(state, first, first + 1)):
            # vLLM's own cache is about to have these blocks.
            return None, False
        tiers = self._disk_loads.choose(state, prefix, first, last, self._must_load(state))
        if tiers is None:
            return None, False
        if len(tiers) < last - first:
            end = (first + len(tiers)) * per_block
            tokens = end - end % self._shape.aligned_to - state.local_tokens
        if tokens < max(self._options.min_load_tokens, 1):
            state.is_advised_to_compute = True
            return 0, False
        state.load_from, state.load_tiers = first, tiers
        return tokens, True

    def _must_load(self, state: RequestState) -> bool:
        # A decode engine must not compute prompts, even if it could do that faster.
        return self._options.always_load or state.handover is not None

    def _compute_seconds(self, first: int, end: int) -> float | None:
        declared = self._options.prefill_us_per_token
        return (end - first) * declared / 1e6 if declared else self._speed.seconds_between(first, end)

    def _loaded(self, request_id: str) -> None:
        # The lease is not needed after the load.
        self._lookups.forget(request_id)
        # vLLM has reduced the tokens of the request to those that have arrived on all workers.
        state = self._requests.get(request_id)
        tokens = state.request.num_computed_tokens if state else 0
        valid = tokens // self._shape.tokens_per_block
        if self._loads.end(request_id, valid, time.monotonic()) and state:
            request, state.has_failed = state.request, True
            state.saved, state.with_state, state.with_window, state.known_at = valid, 0, 0, time.monotonic()
            self.stats.count("load_failures")
            if tokens and request.prefill_stats and not request.num_preemptions:
                # The answer's `cached_tokens` would include the tokens that did not arrive.
                request.prefill_stats.set(request.num_prompt_tokens, state.local_tokens, tokens - state.local_tokens)
        if state:
            self._report(state, valid)

    # The probe, and memory in doubt.

    def _read_probe(self, request_id: str, tokens: int, block_ids) -> None:
        done = self._requests[request_id].request.num_computed_tokens
        if done < self._probe.tokens <= done + tokens:
            tables, groups = block_ids(request_id), (group for group in self._shape.groups if group.rule != "state")
            self._step.probe = {group.number: tables[group.number][self._probe.tokens // group.block_tokens - 1] for group in groups}

    def _compare_probes(self, sketches: list[Sketch | None]) -> None:
        # The workers can report one step with the results of different ones.
        self._probes += sketches
        if len(self._probes) >= self._shape.stages * self._shape.workers_per_stage:
            found, self._probes = [sketch for sketch in self._probes if sketch is not None], []
            if found:
                self._probe.compare(functools.reduce(operator.add, found))

    def _doubt(self, report: WorkerReport) -> None:
        """Keeps blocks to which the server can still write out of vLLM's pool. Their request is computed in the meantime."""
        if (pool := self._saves.pool) is None:
            return
        for block, n in report.doubtful.items():
            if block not in self._doubts:
                pool.touch([pool.blocks[block]])
            self._doubts[block] = self._doubts.get(block, 0) + n
        for block, n in report.settled.items():
            if block in self._doubts:
                self._doubts[block] -= n
                if self._doubts[block] <= 0:
                    del self._doubts[block]
                    pool.free_blocks([pool.blocks[block]])
