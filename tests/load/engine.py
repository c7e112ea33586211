"""One rank of an engine, which uses the SDK in all the ways of the connectors."""

import time
from contextlib import ExitStack
from multiprocessing.connection import Connection

import kvkeep
from sdk.memories import open_gpu
from testbed import eventually

from .actor import MISSES, PATIENT_SECONDS, Actor, Patience
from .buffers import Buffers
from .cast import ORDINARY_BYTES, Role
from .journal import Call, JournalWriter
from .prefixes import MIB, Prefix

MAX_PREFIX_BYTES = 3 * MIB
LEASE_SECONDS = 600
CONNECTOR_LIVENESS_SECONDS = 0.3


class Engine(Actor):
    def __init__(self, role: Role, journal: JournalWriter, commands: Connection) -> None:
        super().__init__(role, journal, commands)
        is_touchy = not role.is_healthy and role.program == "engine" and self.draw.random() < 0.2
        liveness = CONNECTOR_LIVENESS_SECONDS if is_touchy else PATIENT_SECONDS
        client = role.access.client(role.transport, liveness, instance=role.instance, name=role.name)
        self.namespace = self.model.open(client, queues=2)
        gpu = open_gpu(self.model.part_bytes) if role.memory == "gpu" else None
        if gpu:
            gpu.pin(client)
        self._gpu = gpu
        self._parts = [(0, rank) for rank in role.ranks]
        self._buffers, self._twin_buffers = (
            Buffers(role.memory, size * len(role.ranks), self.model.part_bytes, gpu)
            for size in (MAX_PREFIX_BYTES, max(ORDINARY_BYTES))
        )

    def check_memory(self) -> None:
        self._buffers.check()
        self._twin_buffers.check()
        if self._gpu:
            self.journal.count("GPU: KiB copied directly", self._gpu.direct_bytes >> 10)

    def _context(self, patience: Patience, has_id: bool = True) -> kvkeep.Call:
        request_id = self.draw.choice([b"", self.draw.randbytes(8)]) if has_id else b""
        return kvkeep.Call(request_id, deadline=patience.deadline, order=self._gpu and self._gpu.order())

    def _wait_for_stream(self) -> None:
        """The memory of a GPU returns to its stream at the end of a call, but the suite accesses it with the processor."""
        if self._gpu:
            eventually(self._gpu.order().is_due, what="the GPU's stream is idle", every=0.001)

    def _is_queued(self, patience: Patience) -> bool:
        return patience.cancel_after is not None or self.draw.random() < 0.5

    def _complete(self, ticket: int | None, patience: Patience, call: Call, queue: int = 0) -> kvkeep.Completion:
        assert ticket is not None
        if patience.cancel_after is not None:
            time.sleep(patience.cancel_after)
            self.namespace.cancel(ticket)
        [completion] = eventually(lambda: self.namespace.wait(queue), 2 * PATIENT_SECONDS, call, every=0)
        assert completion.ticket == ticket and not completion.error, completion.error
        return completion

    def _items(self, keys: list[bytes]) -> list[tuple[bytes, int]]:
        return [(key, rank) for key in keys for rank in self.role.ranks]

    def load(self, prefix: Prefix) -> None:
        """An engine releases only the leases of which it has learnt."""
        if self.role.takes_leases and self.role.transport == "socket" and self.draw.random() < 0.3:
            self._read_in_place(prefix)
            return
        found = self._look_up(prefix)
        if found.prefix_blocks:
            self._get(prefix.first(found.prefix_blocks), found)
        if found.lease_id:
            self.namespace.release(found.lease_id)

    def _query(self, prefix: Prefix) -> kvkeep.Query:
        lease = LEASE_SECONDS if self.role.takes_leases else None
        return kvkeep.Query(prefix.keys, lease=lease, promote=self.draw.random() < 0.3, statuses=True)

    def _look_up(self, prefix: Prefix) -> kvkeep.CachedPrefix:
        patience = self.patience()
        query = self._query(prefix)
        context = self._context(patience)
        with self.call("lookup", prefix.name, prefix.blocks) as call:
            if self._is_queued(patience):
                ticket = self.namespace.submit_lookup(query, call=context)
                [found] = self._complete(ticket, patience, call).lookup_results
            else:
                [found] = self.namespace.lookup_many([query], call=context)
            _note_lookup(call, found)
        return found

    def _read_in_place(self, prefix: Prefix) -> None:
        with self.call("lookup", prefix.name, prefix.blocks) as call:
            mapped = self.namespace.lookup_mapped(self._query(prefix), call=self._context(self.patience()))
            _note_lookup(call, mapped.found)
        with mapped, self.call("get", prefix.name, 0) as call:
            for part in (part for part in mapped.parts if part.data):
                found = bytes(part.data)
                if part.data.is_still_there():
                    self.model.verify(prefix.keys[part.item], part.rank, found)
                    self.journal.count("verified parts: in place")
                elif mapped.found.lease and part.item < mapped.found.lease.blocks:
                    call.fail("reused", "a leased part has left its place")

    def _get(self, prefix: Prefix, found: kvkeep.CachedPrefix) -> None:
        patience = self.patience()
        items = self._items(prefix.keys)
        buffers = self._buffers.take(len(items))
        options = {"parts": self._parts, "lease": found.lease_id, "call": self._context(patience)}
        is_local = "remote" not in (kvkeep.TIERS[tier] for tier in found.tiers)
        promised = found.lease.blocks * len(self._parts) if found.lease and is_local else 0
        with self.call("get", prefix.name, prefix.blocks) as call:
            if self._is_queued(patience):
                ticket = self.namespace.submit_get(prefix.keys, buffers, **options)
                result = self._complete(ticket, patience, call).get_result
            else:
                result = self.namespace.get_into(prefix.keys, buffers, **options)
            for index, reason in enumerate(kvkeep.REASONS[code] for code in result.reasons):
                if reason not in MISSES or (reason and index < promised):
                    call.fail(reason, f"part {index}, of which {promised} are leased")
        self._wait_for_stream()
        if result.in_doubt:
            self.journal.count("victims' memory: in doubt")
            eventually(self.namespace.settle, PATIENT_SECONDS, "no memory is in doubt")
        hits = [index for index, status in enumerate(result.statuses) if status == kvkeep.HIT]
        for index in hits:
            self.model.verify(*items[index], bytes(self._buffers.part(index)))
        for tier in {result.tiers[index] for index in hits}:
            self.journal.count(f"verified parts: {kvkeep.TIERS[tier]}", sum(result.tiers[n] == tier for n in hits))
        self._buffers.clear()

    def _fill(self, buffers: Buffers, prefix: Prefix) -> list[kvkeep.MemorySlice]:
        items = self._items(prefix.keys)
        slices = buffers.take(len(items))
        for index, item in enumerate(items):
            buffers.part(index)[:] = self.model.content(*item)
        return slices

    def store(self, prefix: Prefix, retention: str) -> None:
        patience = self.patience()
        buffers = self._fill(self._buffers, prefix)
        durability = "durable" if retention == "durable" else None
        options = {"parts": self._parts, "keep": retention != "cached", "durability": durability}
        has_twin = prefix.blocks <= self.model.blocks_in(max(ORDINARY_BYTES)) and self.draw.random() < 0.2
        with ExitStack() as stack:
            call = stack.enter_context(self.call("put", prefix.name, prefix.blocks, retention))
            context = self._context(patience, has_id=not has_twin)
            if has_twin:
                # Two requests with a common prefix end at the same time, and their puts have no request ids.
                twin = stack.enter_context(self.journal.call("put", prefix.name, prefix.blocks, retention))
                twin_buffers = self._fill(self._twin_buffers, prefix)
                twin_context = self._context(patience, has_id=False)
                twin_ticket = self.namespace.submit_put(
                    prefix.keys, twin_buffers, queue=1, call=twin_context, **options
                )
            if self._is_queued(patience):
                ticket = self.namespace.submit_put(prefix.keys, buffers, call=context, **options)
                _note_put(call, self._complete(ticket, patience, call).put_result)
            else:
                _note_put(call, self.namespace.put_from(prefix.keys, buffers, call=context, **options))
            self._wait_for_stream()
            self._buffers.clear()
            if has_twin:
                _note_put(twin, self._complete(twin_ticket, patience, twin, queue=1).put_result)
                self._wait_for_stream()
                self._twin_buffers.clear()
                self.journal.count("puts: twice at once")


def _note_lookup(call: Call, found: kvkeep.CachedPrefix) -> None:
    if found.error:
        call.fail(found.error.kind, found.error)
    elif found.reason not in MISSES:
        call.fail(found.reason)


def _note_put(call: Call, result: kvkeep.PutResult) -> None:
    if result.error:
        call.fail(result.error.kind, result.error)
    elif not result.all_kept:
        call.fail("in_progress" if kvkeep.IN_PROGRESS in result.outcomes else "refused", list(result.outcomes))
