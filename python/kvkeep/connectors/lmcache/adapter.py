"""LMCache's interface for L2 adapters. Tasks are submitted, end by themselves, and signal their end with three event descriptors.

- Lookup and lock takes one lease per namespace and task, and reports each key separately, as groups with a sliding
  window require. The lease ends when all its keys are unlocked, or after `lease_seconds`.
- Store succeeds if every object is stored afterwards, and reports only the
  bytes of new objects. It waits up to `max_save_seconds` for a private server to start. Objects that fail are saved later.
- Load fills the caller's memory, and skips an object if a part is missing or has the wrong size.
"""

from __future__ import annotations

import functools
import itertools
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from lmcache.lmcache_native import Bitmap
from lmcache.logging import init_logger
from lmcache.v1.distributed import api
from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey
from lmcache.v1.distributed.internal_api import L1MemoryDesc, L2StoreResult
from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface
from lmcache.v1.memory_management import MemoryObj

import kvkeep

from .. import guard
from ..comparison import Comparison
from ..hints import HintReader
from ..late_saves import Failure, LateSaves, Offer, piece_of
from ..leases import look_up
from ..memory import shared_at
from ..puts import put_all
from ..spot_checks import Block
from ..store import Calls
from .accounts import Accounts
from .spaces import Options, Space, Spaces, is_probe, label_of, rank_of, us_per_token_of

# LMCache gives each logger its own handler. Without one, messages below the level "warning" are lost.
log = init_logger("lmcache.kvkeep")

HINT_SETTING = "lmcache.kvkeep"
"""Name of our hints in the `kv_transfer_params` of a request. LMCache passes on only names with its own prefix."""
_THREADS = {"store": 2, "lookup": 2, "load": 4}
"""Threads per kind of task, so that tasks of different kinds do not wait for each other. They wait for the server, not for the GIL."""

_Buffer = tuple[int, int] | bytearray
"""The address and size of an object in LMCache's memory, or a copy of it."""


class _Saved(NamedTuple):
    is_whole: bool
    fresh_bytes: int
    failure: Failure | None


class _Tasks:
    """Tasks of one kind, with their threads, results and event descriptor. Every task ends, also if it fails."""

    _numbers = itertools.count(1)

    def __init__(self, kind: str, calls: Calls):
        self.fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._kind, self._calls = kind, calls
        self._threads = ThreadPoolExecutor(_THREADS[kind], thread_name_prefix=f"kvkeep-{kind}")
        self._lock = threading.Lock()
        self._ended: dict[int, Any] = {}
        self._is_closed = False

    def submit(self, run: Callable[[], Any], otherwise: Any) -> int:
        """Starts a task and returns its number. If it fails, its result is `otherwise`."""
        task = next(self._numbers)

        def work() -> None:
            try:
                self._end(task, run())
            except Exception as e:
                self._calls.failed(self._kind, e)
                self._end(task, otherwise)

        try:
            self._threads.submit(work)
        except RuntimeError as e:
            # The executor was shut down.
            self._calls.failed(self._kind, e)
            self._end(task, otherwise)
        return task

    def _end(self, task: int, result: Any) -> None:
        with self._lock:
            self._ended[task] = result
            if not self._is_closed:
                os.eventfd_write(self.fd, 1)

    def pop(self, task: int) -> Any:
        with self._lock:
            return self._ended.pop(task, None)

    def pop_all(self) -> dict[int, Any]:
        with self._lock:
            ended, self._ended = self._ended, {}
            return ended

    def finish(self) -> None:
        """Waits for running tasks. Tasks that have not started fail."""
        self._threads.shutdown(wait=True)

    def close(self) -> None:
        with self._lock:
            if not self._is_closed:
                self._is_closed = True
                os.close(self.fd)


class KVKeepAdapter(L2AdapterInterface, metaclass=guard.Guarded):
    """The adapter that LMCache creates for `{"type": "plugin"}` (docs/engines/lmcache.md). Thread safe."""

    _way = guard.LMCACHE_ADAPTER

    def __init__(self, adapter_params: dict[str, Any], l1_memory_desc: L1MemoryDesc | None = None):
        """Raises an error if the configuration is wrong. If only the server is unreachable, lookups miss."""
        # KVKeep evicts by itself, so the adapter declares no capacity.
        super().__init__(max_capacity_bytes=0)
        self._options = Options.of(adapter_params or {})
        self._way.check(self._options.any_version)
        if self._options.tolerance is not None:
            # Refuses a wrong value now. Later, the error would only be logged.
            Comparison(self._options.tolerance, log)
        # The adapter learns which connector an engine uses only from its first request.
        log.warning(
            "kvkeep: engines with LMCache's own connector can load stale blocks after a change of overrides, "
            "quantization, LoRA adapters or running weights. The connector in kvkeep.connectors.lmcache.vllm notices these"
        )
        shared = []
        if self._options.share_memory and l1_memory_desc is not None and l1_memory_desc.size > 0:
            shared = shared_at(l1_memory_desc.ptr, l1_memory_desc.size, log)
        self.is_shared = bool(shared)
        """The server reads and writes LMCache's memory itself."""
        client = kvkeep.Client(
            self._options.endpoint, name="lmcache", liveness_timeout=self._options.liveness_timeout_seconds
        )
        self._spaces = Spaces(client, self._options, [part.region for part in shared])
        self._accounts = Accounts()
        self._calls = Calls(log, self._options.prefill_us_per_token)
        self._hints = HintReader(log)
        self._l1 = range(l1_memory_desc.ptr, l1_memory_desc.ptr + l1_memory_desc.size) if l1_memory_desc else range(0)
        self._late_saves = LateSaves(self._save_late, log)
        self._stores, self._lookups, self._loads = (_Tasks(kind, self._calls) for kind in _THREADS)

    def get_store_event_fd(self) -> int:
        return self._stores.fd

    def get_lookup_and_lock_event_fd(self) -> int:
        return self._lookups.fd

    def get_load_event_fd(self) -> int:
        return self._loads.fd

    # Store.

    def submit_store_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        keys, objects = list(keys), list(objects)
        return self._stores.submit(lambda: self._store(keys, objects), L2StoreResult(False, 0))

    def pop_completed_store_tasks(self) -> dict[int, L2StoreResult]:
        return self._stores.pop_all()

    def _store(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> L2StoreResult:
        spaces = self._spaces.of_objects(keys, objects)
        whole, fresh_bytes = None not in spaces, 0
        for space, items in _grouped(keys, spaces):
            saved = self._save(space, [keys[n] for n in items], [(objects[n].data_ptr, objects[n].get_size()) for n in items])
            whole &= saved.is_whole
            fresh_bytes += saved.fresh_bytes
            if saved.failure is not None:
                failed = (items[n] for n in saved.failure.parts)
                self._late_saves.add(space, (self._offer(keys[n], objects[n]) for n in failed), saved.failure)
        return L2StoreResult(whole, fresh_bytes)

    def _offer(self, key: ObjectKey, obj: MemoryObj) -> Offer[ObjectKey]:
        counts = rank_of(key) == key.object_group_id == 0 and not is_probe(key)
        # A serialized object is a flat buffer that LMCache frees after the task. Only L1's main arena is never unmapped.
        is_transient = len(obj.meta.shape) == 1 or obj.data_ptr not in self._l1
        return Offer(key, [obj.data_ptr], [obj.get_size()], self._options.chunk_tokens * counts, is_transient)

    def _save_late(self, space: Space, keys: list[ObjectKey], copies: list[bytearray]) -> Failure | None:
        # LMCache offers an object again if it has evicted it and got it back.
        left = {key: n for n, key in enumerate(keys)}
        unique = list(left)
        for _, items in _grouped(unique, [space] * len(unique)):
            group = [unique[n] for n in items]
            failure = self._save(space, group, [copies[left[key]] for key in group]).failure
            failed = {group[n] for n in failure.parts} if failure else set()
            for key in set(group) - failed:
                del left[key]
            if failure is not None:
                # No object overtakes the probe that vouches for it.
                return failure._replace(parts=list(left.values()))
        return None

    def _save(self, space: Space, keys: list[ObjectKey], buffers: Sequence[_Buffer]) -> _Saved:
        """Saves objects that have the same salt."""
        namespace = space.usable(self._options.max_save_seconds)
        if is_probe(keys[0]):
            return _Saved(True, 0, self._compare_probe(space, namespace, keys, buffers))
        if namespace is None:
            return _Saved(False, 0, Failure.of_unusable(range(len(keys)), space))
        blocks, parts, order = _blocks(space, keys, list(range(len(keys))))
        put = functools.partial(
            namespace.put_from,
            blocks,
            [buffers[n] for n in order],
            parts=parts,
            unordered=True,
            # No process can find private objects after the end of this one.
            durability="cached" if space.is_private else self._options.durability,
            values=self._spaces.value_layout(keys[0], space),
            call=self._call(self._options.max_save_seconds, keys[0]),
        )
        stored, outcomes = put_all(put)
        space.not_finite.after(stored)
        fresh = [(keys[n], _piece(buffers[n])[1]) for n, outcome in zip(order, outcomes) if outcome == kvkeep.STORED]
        new, forgotten = self._accounts.add(fresh)
        if new:
            self._notify_keys_stored(list(new), list(new.values()))
        if forgotten:
            self._notify_keys_deleted(list(forgotten), list(forgotten.values()))
        present = [n for n, outcome in zip(order, outcomes) if outcome == kvkeep.ALREADY_PRESENT]
        if space.checks is not None and present:
            last = [_block(space, keys[n], buffers[n]) for n in present[-space.checks.blocks_needed :]]
            space.checks.compare(namespace, last, self._call(self._options.max_load_seconds, keys[0]))
        failure = Failure.of_put(stored, outcomes)
        return _Saved(
            len(fresh) + len(present) == len(keys),
            sum(size for _, size in fresh),
            failure and failure._replace(parts=[order[n] for n in failure.parts]),
        )

    def _compare_probe(
        self, space: Space, namespace: kvkeep.Namespace | None, keys: list[ObjectKey], buffers: Sequence[_Buffer]
    ) -> Failure | None:
        try:
            if space.checks is None:
                return None
            if namespace is None:
                return Failure.of_unusable(range(len(keys)), space)
            for key, buffer in zip(keys, buffers):
                call = self._call(self._options.max_save_seconds, key)
                space.checks.compare_probe(namespace, _block(space, key, buffer), call)
            return None
        except kvkeep.Error as e:
            self._calls.failed("probe", e)
            return Failure.of_error(range(len(keys)), e)
        finally:
            space.end_probe()

    # Lookup and lock. A lock is a lease.

    def submit_lookup_and_lock_task(
        self, keys: list[ObjectKey], group_layout_descs: dict[int, MemoryLayoutDesc]
    ) -> int:
        keys = list(keys)
        return self._lookups.submit(lambda: self._lookup(keys, group_layout_descs), Bitmap(len(keys)))

    def query_lookup_and_lock_result(self, task_id: int) -> Bitmap | None:
        return self._lookups.pop(task_id)

    def _lookup(self, keys: list[ObjectKey], layouts: dict[int, MemoryLayoutDesc]) -> Bitmap:
        found = Bitmap(len(keys))
        spaces = self._spaces.of_lookups(keys, layouts)
        for space, items in _grouped(keys, spaces):
            space.wait_for_probe(self._options.max_lookup_seconds)
            if (namespace := space.usable(self._options.max_lookup_seconds)) is None:
                continue
            # A block is a hit if the objects of all ranks are stored, so one lookup is enough for all ranks.
            block_of = dict(zip(items, space.blocks_of([keys[n] for n in items])))
            blocks = list(dict.fromkeys(block_of.values()))
            call = self._call(self._options.max_lookup_seconds, keys[items[0]])
            # LMCache loads at once what it has found, so a copy in the server's DRAM would only be a detour.
            there, lease = look_up(namespace, blocks, self._options.lease_seconds, call, promote=False)
            here = {block for block, is_there in zip(blocks, there) if is_there}
            locked = [n for n in items if block_of[n] in here]
            if lease is None or not locked:
                continue
            space.hold(lease, [keys[n] for n in locked])
            for n in locked:
                found.set(n)
        return found

    def submit_unlock(self, keys: list[ObjectKey]) -> None:
        """If unlocking fails (unreachable server), the lease ends by itself."""
        try:
            by_kind: dict[Space, list[ObjectKey]] = {}
            for key in keys:
                for space in self._spaces.of_kind(key):
                    by_kind.setdefault(space, []).append(key)
            for space, locked in by_kind.items():
                space.give_back(locked)
        except Exception as e:
            self._calls.failed("unlock", e)

    # Load.

    def submit_load_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        keys, objects = list(keys), list(objects)
        return self._loads.submit(lambda: self._load(keys, objects), Bitmap(len(keys)))

    def query_load_result(self, task_id: int) -> Bitmap | None:
        return self._loads.pop(task_id)

    def _load(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> Bitmap:
        loaded = Bitmap(len(keys))
        done = []
        spaces = self._spaces.of_objects(keys, objects)
        for space, items in _grouped(keys, spaces):
            if (namespace := space.usable(self._options.max_lookup_seconds)) is None:
                continue
            blocks, parts, order = _blocks(space, keys, items)
            got = namespace.get_into(
                blocks,
                [(objects[n].data_ptr, objects[n].get_size()) for n in order],
                parts=parts,
                lease=space.leases.over([keys[items[0]]]),
                call=self._call(self._options.max_load_seconds, keys[items[0]]),
            )
            space.settle(got)
            for n, status, length in zip(order, got.statuses, got.lengths):
                if status == kvkeep.HIT and _fits(space, objects[n], length):
                    loaded.set(n)
                    done.append(keys[n])
        if done:
            self._notify_keys_accessed(done)
        return loaded

    # Eviction. KVKeep does it by itself.

    def delete(self, keys: list[ObjectKey]) -> None:
        """Reports objects to LMCache as deleted. They are removed from KVKeep only if they are private or `allow_delete` is set, because
        other engines share them."""
        gone: dict[ObjectKey, int] = {}
        try:
            for key in keys:
                was_there, size = self._remove(key), self._accounts.take(key)
                if was_there or size is not None:
                    gone[key] = size or 0
        except Exception as e:
            self._calls.failed("delete", e)
        if gone:
            self._notify_keys_deleted(list(gone), list(gone.values()))

    def _remove(self, key: ObjectKey) -> bool:
        """Removes an object if this is allowed. Returns whether it was stored before."""
        removed = 0
        for space in self._spaces.of_kind(key):
            if (self._options.allow_delete or space.is_private) and (namespace := space.usable()):
                call = self._call(self._options.max_lookup_seconds, key)
                removed += namespace.remove([space.block_of(key)], call=call)[0]
        return removed > 0

    # The rest.

    def close(self) -> None:
        """Waits for running tasks and releases all locks. Tasks that are submitted later fail. Idempotent."""
        for tasks in (self._stores, self._lookups, self._loads):
            tasks.finish()
        self._late_saves.close()
        self._spaces.close()
        for tasks in (self._stores, self._lookups, self._loads):
            tasks.close()

    def report_status(self) -> dict:
        """The adapter is always healthy, because its tasks always end. `namespaces` shows whether the server is reachable, and counts the
        `comparisons`, the `mismatches` and the `holes` that wait for a late save."""
        namespaces = {
            (space.namespace or space.binding).name: space.describe() | {"holes": self._late_saves.waiting(space)}
            for space in self._spaces.all()
        }
        return {"is_healthy": True, "type": "KVKeepAdapter", "shared_memory": self.is_shared, "namespaces": namespaces}

    def get_memory_tags(self):
        """Since 0.5.7: the kind of memory that has the objects."""
        return api.MemoryTags(api.MemorySegment.STORAGE, api.MemoryResidency.REMOTE)

    def leases_held(self) -> int:
        """Number of leases that still have locked objects."""
        return sum(len(space.leases) for space in self._spaces.all())

    def _call(self, deadline: float, key: ObjectKey) -> kvkeep.Call:
        # Since 0.5.7, keys have the settings of their request.
        settings = getattr(key, "extra_attributes", None) or {}
        info = self._hints.read(settings.get(HINT_SETTING)).info()
        return self._calls.new(deadline, us_per_token_of(key), info=info, label=label_of(key))


def _grouped(keys: Sequence[ObjectKey], spaces: Sequence[Space | None]) -> Iterator[tuple[Space, list[int]]]:
    """Groups the indices of keys that can be in one call: they have the same namespace and the same salt, which is the label of the call."""
    groups: dict[tuple[Space, str], list[int]] = {}
    for n, (key, space) in enumerate(zip(keys, spaces, strict=True)):
        if space is not None:
            groups.setdefault((space, key.cache_salt), []).append(n)
    for (space, _), items in groups.items():
        yield space, items


def _blocks(
    space: Space, keys: Sequence[ObjectKey], items: list[int]
) -> tuple[list[bytes], list[list[tuple[int, int]]], list[int]]:
    """Returns the keys of the blocks, the parts of each, and the indices of the items in the order of the call."""
    blocks = space.blocks_of([keys[n] for n in items])
    if len(set(blocks)) == len(blocks):
        return blocks, [[(0, rank_of(keys[n]))] for n in items], items
    by_block: dict[bytes, list[int]] = {}
    for n, block in zip(items, blocks):
        by_block.setdefault(block, []).append(n)
    parts = [[(0, rank_of(keys[n])) for n in of_one] for of_one in by_block.values()]
    return list(by_block), parts, [n for of_one in by_block.values() for n in of_one]


def _block(space: Space, key: ObjectKey, buffer: _Buffer) -> Block:
    return Block(space.block_of(key), rank_of(key), [_piece(buffer)])


def _piece(buffer: _Buffer) -> tuple[int, int]:
    return buffer if isinstance(buffer, tuple) else piece_of(buffer)


def _fits(space: Space, obj: MemoryObj, length: int) -> bool:
    if length == obj.get_size():
        return True
    if not space.layout.is_fixed and 0 < length < obj.get_size():
        obj.set_used_size(length)
        return True
    return False
