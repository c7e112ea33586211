"""A worker's side of the connector. It submits gets and puts of KV memory in one step and collects their results in later ones."""

from __future__ import annotations

import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch

import kvkeep

from ..binding import Binding
from ..comparison import Sketch
from ..finite import NotFiniteWarning
from ..gpu import GpuMemory
from ..option_values import time_limit
from .layout import Shape
from .lookups import request_name
from .messages import Blocks, Load, Save, Saved, Step, WorkerReport
from .metrics import Stats
from .options import Options
from .placement import Placement

log = logging.getLogger("vllm.kvkeep")

LOADS, SAVES = 0, 1
"""Queues of the namespace."""
QUEUES = 2
_IDLE_WAIT = 0.002
"""Seconds that a step without computation waits for running transfers."""
_FENCED_WAIT = 0.1
"""If a step reuses blocks of a save, it waits until the save has had this many seconds since its own step. Then the save is cancelled."""
_TAKEN_BACK_WAIT = 1.0
"""Maximum time in seconds to wait for a cancelled transfer. It takes some tens of microseconds."""
_LOST = ("unreachable", "restart")
"""Miss reasons and errors of an unreachable server."""
_SETTLE_EVERY = 0.1
"""Seconds between two checks of memory that is in doubt."""


@dataclass(slots=True)
class _Get:
    load: Load
    block_ids: list[int]
    """Block id of each item."""
    started: float
    is_stale: bool = False
    """The weights have changed since it started."""
    order: kvkeep.GpuOrder | None = None
    seen_at: float | None = None
    """When it was last seen to be the oldest running load."""
    seconds: float = 0.0
    """For how long it has been that, without the steps before and after."""


def _failure_of(get: _Get, got: kvkeep.GetResult | None) -> str:
    """Returns the miss reason of a load that has failed."""
    if get.is_stale:
        return "weights"
    if got is None or got.reason is None:
        return "io"
    # A load whose request still waits is cancelled only for being too slow.
    return "late" if got.reason == "cancelled" else got.reason


@dataclass(slots=True)
class _Put:
    save: Save
    blocks: int
    """Number of blocks at the beginning of the save without parts. They count as stored."""
    parts: list[int]
    """Number of parts of each of the other blocks."""
    started: float
    order: kvkeep.GpuOrder | None
    is_fenced: bool = False
    """No further block is copied from the GPU."""
    due_at: float | None = None
    """When its step was first seen to have run."""
    may_repeat: bool = False
    """If it skips parts that another call is writing, a second put can still read its blocks."""


class WorkerSide:
    """Used by vLLM's worker thread only."""

    def __init__(self, options: Options, shape: Shape, bind: Callable[..., Binding], rank: int):
        """`bind`: takes the further arguments of `Binding`. `rank`: among all workers of the engine."""
        self._options, self._shape, self._bind = options, shape, bind
        self._binding: Binding | None = None
        self._pages: Callable[[Mapping[int, int]], list[torch.Tensor]] | None = None
        self._rank = rank
        stage, worker = divmod(rank, shape.workers_per_stage)
        self._loaded_lanes = {
            lane: (index, group.rank_of(stage, worker, piece))
            for lane, (index, piece) in enumerate(shape.lanes)
            if (group := shape.groups[index]).stage_bytes[stage]
        }
        """The group and the rank of each lane that this worker has."""
        self._saved_lanes = {lane: part for lane, part in self._loaded_lanes.items() if worker < shape.groups[part[0]].copies}
        """Without those whose bytes another worker has, too, and stores."""
        self.stats = Stats()
        self._geometries: list[kvkeep.Geometry | None] = []
        self._values: list[kvkeep.ValueLayout | None] = []
        self._not_finite = NotFiniteWarning(log)
        self._memory: GpuMemory | None = None
        self._load_orders: dict[str, kvkeep.GpuOrder] = {}
        self._gets: dict[int, _Get] = {}
        self._puts: dict[int, _Put] = {}
        self._loaded: set[str] = set()
        self._failed: set[str] = set()
        self._missing: set[int] = set()
        self._not_due: deque[_Put] = deque()
        self._unbegun: list[Save] = []
        self._has_given_up = False
        self._fenced: kvkeep.GpuOrder | None = None
        """Due when the copies of all transfers that were given up have ended."""
        self._report = WorkerReport()
        self._doubtful: Counter[int] = Counter()
        self._looked = 0.0

    def register(
        self,
        placement: Placement,
        pages: Callable[[Mapping[int, int]], list[torch.Tensor]] | None = None,
        values: Sequence[kvkeep.ValueLayout | None] = (),
    ) -> None:
        """Sets the memory of the blocks. A thread registers it, which can take a second per gigabyte. Until then, nothing is loaded or saved, because
        each transfer would register it again. `pages`: returns the values of a block of some groups, layer by layer.
        `values`: those that must be finite, by vLLM's number of the group."""
        if self._binding is not None:
            self.end_transfers()
            self._binding.close()
        self._geometries, self._memory, self._pages = placement.geometries, placement.memory, pages
        self._values = [values[group.number] if values else None for group in self._shape.groups]
        # The scheduler writes the log.
        self._binding = self._bind(regions=placement.regions, speaks=False, queues=QUEUES)
        if self._memory is not None:
            self._memory.pin(self._binding.client)

    def close(self) -> None:
        """No further transfer begins."""
        self._geometries = []
        if self._binding is not None:
            self._binding.stop()

    @property
    def is_ready(self) -> bool:
        return bool(self._geometries) and self._binding.is_ready

    @property
    def _namespace(self) -> kvkeep.Namespace:
        """There is one as soon as the worker was ready."""
        return self._binding.namespace

    # vLLM calls these methods in this order in each step.

    def fence(self, step: Step) -> None:
        """Waits for saves whose blocks are reused in this step."""
        if not step.fences or not self._puts:
            return
        wanted = set(step.fences)
        for put in self._puts.values():
            put.may_repeat &= put.save.job not in wanted
        self._collect_puts(self._namespace.poll(SAVES, 512))
        puts = {ticket: put for ticket, put in self._puts.items() if put.save.job in wanted and not put.is_fenced}
        if not puts:
            return
        # Waiting for the steps of these saves costs the GPU nothing.
        until = time.monotonic() + self._options.max_save_seconds
        self._note_due()
        while any(put.due_at is None for put in puts.values()) and time.monotonic() < until:
            self._collect_puts(self._namespace.wait(SAVES, 512, _IDLE_WAIT))
            self._note_due()
        since, running = time.monotonic(), [put for ticket, put in puts.items() if ticket in self._puts]
        self._are_over(wanted, min((put.due_at or put.started for put in running), default=since) + _FENCED_WAIT)
        for ticket in puts.keys() & self._puts.keys():
            if (put := puts[ticket]).order is not None:
                # The GPU waits for the running copies, and this thread does not.
                put.order.fence()
                put.is_fenced = self._has_given_up = True
            else:
                self._namespace.cancel(ticket)
        if self._memory is None and not self._are_over(wanted, time.monotonic() + _TAKEN_BACK_WAIT):
            log.error("kvkeep: a save could not be cancelled")
        self.stats.observe("save_wait_seconds", time.monotonic() - since)

    def _note_due(self) -> None:
        while self._not_due and ((order := self._not_due[0].order) is None or order.is_due()):
            self._not_due.popleft().due_at = time.monotonic()

    def _are_over(self, jobs: set[int], until: float) -> bool:
        """Waits until these saves have ended. Returns whether this is so."""
        while any(put.save.job in jobs for put in self._puts.values()):
            left = until - time.monotonic()
            if left <= 0:
                return False
            self._collect_puts(self._namespace.wait(SAVES, 512, left))
        return True

    def end_transfers(self) -> None:
        """Cancels all transfers, and waits until none of them uses KV memory. vLLM has waited for them before, so there are usually none."""
        for put in self._puts.values():
            put.may_repeat = False
        for ticket in [*self._gets, *self._puts]:
            self._namespace.cancel(ticket)
        until = time.monotonic() + _TAKEN_BACK_WAIT
        while self._gets or self._puts:
            if time.monotonic() > until:
                raise TimeoutError(f"kvkeep: a cancelled transfer still uses the KV cache after {_TAKEN_BACK_WAIT} s")
            self._collect_gets(self._namespace.wait(LOADS, 512, _IDLE_WAIT))
            self._collect_puts(self._namespace.wait(SAVES, 512, _IDLE_WAIT))

    def finish_loads(self) -> bool:
        """Waits for the loads, and lets the next ones follow all submitted steps. False: the server can still write to a block."""
        self._has_given_up, until = True, time.monotonic() + self._options.max_load_seconds
        while self._gets and time.monotonic() < until:
            self._collect_gets(self._wait(LOADS, True))
        return not (self._gets or self._doubtful)

    def prepare_loads(self, step: Step) -> None:
        """Runs after vLLM has submitted the last step, and before it submits this one. The copies of loads do not wait for this step."""
        if self._memory is not None and not step.idle:
            self._memory.note_step()
        if self._unbegun is not step.saves:
            # vLLM finishes no step of a pooling model with speculation. The scheduler repeats these saves.
            for save in self._unbegun:
                self._saved(save, 0, False)
            self._unbegun = step.saves
        for request_id in step.cuts:
            self._cancel_load(request_id)
        if step.fail_loads:
            for get in self._gets.values():
                get.is_stale = True
        if self._memory is not None and self._has_given_up:
            self._fenced, self._has_given_up = self._memory.order(), False
        if self._memory is not None and step.loads:
            at_once = step.loads_at_once and (self._fenced is None or self._fenced.is_due())
            orders = {load.request_id: self._memory.order() for load in step.loads}
            self._load_orders = {name: order.at_once() if at_once else order for name, order in orders.items()}

    def start_loads(self, step: Step) -> None:
        if step.idle:
            # Some releases do not finish a step that computes nothing.
            self.start_saves(step)
        for load in step.loads:
            if self._leading_empty(load.blocks, self._loaded_lanes) == len(load.blocks):
                # The other stages of the pipeline have all layers that need these blocks.
                self._loaded.add(load.request_id)
                continue
            try:
                ticket = self._submit_load(load)
            except Exception:
                # The request waits for the result of its load, so report the failure.
                log.exception("kvkeep: a load failed")
                self.stats.count("errors")
                self._report.failures[load.request_id] = "io"
                ticket = None
            if ticket is None:
                self._report.failures.setdefault(load.request_id, "throttled" if self.is_ready else "unreachable")
                self._failed.add(load.request_id)
                self._loaded.add(load.request_id)

    def _submit_load(self, load: Load) -> int | None:
        if not self.is_ready:
            return None
        keys, parts, buffers, blocks = self._items(load.blocks, self._loaded_lanes, 0)
        order = self._load_orders.pop(load.request_id, None)
        if self._memory is not None and order is None:
            # Without an order, the copies could overwrite blocks that the last step still reads.
            return None
        call = kvkeep.Call(
            request_name(load.request_id),
            **time_limit(self._options.max_load_seconds),
            info=load.hints.info(load.input_tokens),
            label=load.hints.session,
            compute_us_per_token=load.us_per_token,
            traceparent=load.traceparent,
            order=order,
        )
        if self._saved_lanes != self._loaded_lanes:
            # The first rank loads the same bytes, and counts their tokens.
            call = call.uncounted()
        ticket = self._namespace.submit_get(
            keys, *buffers, queue=LOADS, key_len=load.blocks.key_len, parts=parts, call=call
        )
        if ticket is not None:
            self._gets[ticket] = _Get(load, blocks, time.monotonic(), order=order)
        return ticket

    def _cancel_load(self, request_id: str) -> None:
        for ticket, get in self._gets.items():
            if get.load.request_id == request_id:
                self._namespace.cancel(ticket)

    def finish_step(self, step: Step) -> None:
        """Runs after the step has written its KV cache."""
        if not step.idle:
            self.start_saves(step)
        if step.probe is not None and self._geometries:
            stored = {self._shape.groups[index].number for index, _ in self._saved_lanes.values()}
            pages = self._pages({group: block for group, block in step.probe.items() if group in stored})
            self._report.probes.append(Sketch.of(pages, self._rank) if pages else None)
            # The first load follows, and needs the namespace in this process, too.
            if self._binding.is_starting:
                self._binding.wait(self._options.max_lookup_seconds)

    def start_saves(self, step: Step) -> None:
        self._unbegun = []
        for save in step.saves:
            if self._leading_empty(save.blocks, self._saved_lanes) == len(save.blocks):
                # Other workers store all parts.
                self._saved(save, len(save.blocks), False)
                continue
            if not self.is_ready:
                self._saved(save, 0, False)
                continue
            self._start_save(save, keep=False)

    def _start_save(self, save: Save, keep: bool) -> None:
        try:
            self._submit_save(save, keep)
        except Exception:
            log.exception("kvkeep: a save failed")
            self.stats.count("errors")
            self._saved(save, 0, False)

    def _submit_save(self, save: Save, keep: bool) -> None:
        skipped, key_len = self._leading_empty(save.blocks, self._saved_lanes), save.blocks.key_len
        keys, parts, buffers, _ = self._items(save.blocks, self._saved_lanes, skipped)
        order = self._memory.order() if self._memory is not None else None
        values = [self._values[group] for row in parts for group, _ in row] if isinstance(parts[0], list) else self._values[parts[0][0]]
        ticket = self._namespace.submit_put(
            keys,
            *buffers,
            queue=SAVES,
            key_len=key_len,
            parts=parts,
            parent=save.blocks.keys[(skipped - 1) * key_len : skipped * key_len] if skipped else save.parent,
            first_block=save.first + skipped,
            durability=self._options.durability,
            keep=keep,
            values=values,
            call=kvkeep.Call(
                request_name(save.request_id),
                **time_limit(self._options.max_save_seconds),
                info=save.hints.info(save.input_tokens),
                traceparent=save.traceparent,
                order=order,
            ),
        )
        if ticket is None:
            self.stats.count("save_busy_blocks", len(save.blocks))
            self._saved(save, 0, False)
            return
        counts = [len(p) for p in parts] if isinstance(parts[0], list) else [1] * (len(save.blocks) - skipped)
        self._puts[ticket] = _Put(save, skipped, counts, time.monotonic(), order, may_repeat=not keep)
        self._not_due.append(self._puts[ticket])

    def results(self, step: Step | None, finished: set[str]) -> tuple[set[str], set[str]]:
        """Returns the requests whose loads have ended, and those whose loads have failed."""
        for request_id in finished:
            # The request has finished and does not need the load any more.
            self._cancel_load(request_id)
        self._note_due()
        idle = step is not None and step.idle
        if self._gets:
            self._collect_gets(self._wait(LOADS, idle and not self._loaded))
            self._time_oldest_load()
        if self._puts:
            self._collect_puts(self._wait(SAVES, idle and not self._gets and not self._loaded))
        if self._doubtful and time.monotonic() - self._looked > _SETTLE_EVERY:
            self._looked = time.monotonic()
            if self._namespace.settle(0.0):
                self._report.settled += self._doubtful
                self._doubtful = Counter()
        loaded, self._loaded = self._loaded, set()
        failed, self._failed = self._failed, set()
        return loaded, failed

    def missing_blocks(self) -> set[int]:
        """Returns the first missing block of each load whose beginning has arrived."""
        missing, self._missing = self._missing, set()
        return missing

    def _time_oldest_load(self) -> None:
        if (get := next(iter(self._gets.values()), None)) is None:
            return
        now = time.monotonic()
        if get.seen_at is not None:
            get.seconds, get.seen_at = get.seconds + now - get.seen_at, now
        elif get.order is None or get.order.is_due():
            get.seen_at = now

    def report(self) -> WorkerReport | None:
        if not self._report:
            return None
        report, self._report = self._report, WorkerReport()
        return report

    def _wait(self, queue: int, idle: bool) -> list[kvkeep.Completion]:
        return self._namespace.wait(queue, 512, _IDLE_WAIT) if idle else self._namespace.poll(queue, 512)

    # Results of transfers.

    def _collect_gets(self, completions: list[kvkeep.Completion]) -> None:
        for done in completions:
            get = self._gets.pop(done.ticket, None)
            if get is None:
                continue
            request_id, got = get.load.request_id, done.get_result
            self._loaded.add(request_id)
            seconds = time.monotonic() - get.started
            self._report.loaded.append((request_id, get.seconds))
            is_usable = got is not None and not get.is_stale
            if is_usable and got.all_hit:
                self.stats.observe("load_seconds", seconds)
                self.stats.count("load_blocks", len(get.load.blocks))
                self.stats.count("load_bytes", sum(got.lengths))
                continue
            self._has_given_up = True
            self._report.failures[request_id] = _failure_of(get, got)
            # vLLM computes the rest into the same blocks, to which the server must not write any more.
            if is_usable and self._shape.is_plain and got.hits and not got.in_doubt:
                self._missing.add(get.block_ids[got.hits])
                self.stats.count("load_blocks", got.hits)
                self.stats.count("load_bytes", sum(got.lengths[: got.hits]))
            else:
                self._failed.add(request_id)
            if got is not None and got.reason in _LOST:
                self._binding.check_again()
            why = done.error if got is None else got.reason or "the weights have changed"
            log.info("kvkeep: a load of %d blocks failed after %.3f s: %s", len(get.block_ids), seconds, why)
            if got is not None and got.in_doubt:
                doubtful = Counter({get.block_ids[item] for item in got.in_doubt})
                self._doubtful += doubtful
                self._report.doubtful += doubtful

    def _collect_puts(self, completions: list[kvkeep.Completion]) -> None:
        for done in completions:
            put = self._puts.pop(done.ticket, None)
            if put is None:
                continue
            self.stats.observe("save_seconds", time.monotonic() - put.started)
            if put.may_repeat and done.put_result is not None and kvkeep.IN_PROGRESS in done.put_result.outcomes:
                # The other call may never finish, and a put that must keep its blocks does not give way.
                self._start_save(put.save, keep=True)
                continue
            stored = put.blocks
            kept = done.put_result.kept if done.put_result is not None else 0
            for parts in put.parts:
                kept -= parts
                if kept < 0:
                    break
                stored += 1
            why = done.error if done.put_result is None else done.put_result.error
            if why is not None:
                if why.kind in _LOST:
                    self._binding.check_again()
                log.info("kvkeep: %d of %d blocks were saved: %s", stored, len(put.save.blocks), why)
                log.debug("kvkeep: %s", self._namespace.describe()["text"])
            self._saved(put.save, stored, done.cancelled or put.is_fenced, self._not_finite.after(done.put_result))

    def _saved(self, save: Save, stored: int, abandoned: bool, not_finite: bool = False) -> None:
        self._report.saved.setdefault(save.job, []).append(Saved(stored, abandoned, not_finite))

    # Arguments of calls.

    def _leading_empty(self, blocks: Blocks, lanes: Mapping[int, tuple[int, int]]) -> int:
        """Returns the number of blocks at the beginning for which none of these lanes has a part."""
        for n, row in enumerate(zip(*(blocks.ids[lane] for lane in lanes))):
            if any(block >= 0 for block in row):
                return n
        return len(blocks)

    def _items(self, blocks: Blocks, lanes: Mapping[int, tuple[int, int]], skipped: int):
        """Returns the keys, the parts, the buffers (with block ids for a geometry), and the block id of each item."""
        keys = blocks.keys[skipped * blocks.key_len :]
        if len(lanes) == 1:
            ((lane, part),) = lanes.items()
            ids = blocks.ids[lane][skipped:]
            if all(block >= 0 for block in ids):
                return keys, [part], (self._geometries[part[0]], ids), ids
        parts, buffers, flat, kept = [], [], [], bytearray()
        for n, row in enumerate(zip(*(blocks.ids[lane] for lane in lanes))):
            here = [(part, block) for part, block in zip(lanes.values(), row) if block >= 0]
            if not here:
                continue
            kept += blocks.keys[n * blocks.key_len : (n + 1) * blocks.key_len]
            parts.append([part for part, _ in here])
            buffers += [self._geometries[group].slice(block) for (group, _), block in here]
            flat += [block for _, block in here]
        return bytes(kept), parts, (buffers,), flat
