"""Tells routers which prefixes this engine can load, for the connector and for the tier.

A block is announced once the server reports it as stored and its token ids are known: from a finished request, or after
a restart from `segments`. It is withdrawn when the server reports its removal, or is gone.
"""

from __future__ import annotations

import itertools
import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from vllm.logger import init_logger

import kvkeep

from ..binding import Binding
from .engine import Engine
from .publisher import Publisher
from .segments import Segment, Segments, Spacing

log = init_logger("vllm.kvkeep")

MAX_BLOCKS = 1 << 22
"""Further blocks are not announced. Each one takes about 200 bytes of the scheduler's process."""
_MAX_REQUESTS = 1024
"""Finished requests that wait for the thread, or for their saves."""
_SEGMENTS_PER_READ = 64
_POLL, _RETRY = 0.05, 0.5


@dataclass(slots=True, eq=False)
class _Finished:
    """A request whose blocks are stored, or may be soon."""

    request: Any
    tail: bytes
    tokens: int
    keys: list[bytes] = field(default_factory=list)
    described: int = 0


class Announcer:
    """The scheduler's thread calls `add` and `close`. All else happens on a thread of its own."""

    def __init__(
        self,
        engine: Engine,
        binding: Binding,
        spacing: Spacing,
        stored_group: int,
        residence: dict[str, str | None],
        has_ended: Callable[[], bool],
    ):
        """`stored_group`: the number of the announced group in KVKeep's layout. `has_ended`: the engine shares no more."""
        self._engine, self._binding, self._spacing, self._group = engine, binding, spacing, stored_group
        self._residence, self._has_ended = residence, has_ended
        self._arrived: deque[_Finished] = deque(maxlen=_MAX_REQUESTS)
        self._waiting: deque[_Finished] = deque(maxlen=_MAX_REQUESTS)
        self._stored: dict[bytes, bytes] = {}
        """By key, the hashes under which the block was announced. Empty: it was not."""
        self._former: dict[bytes, bytes] = {}
        """Blocks that were announced before the current snapshot, and not again since."""
        self._closed = threading.Event()
        threading.Thread(target=self._run, name="kvkeep-announcer", daemon=True).start()

    def add(self, request: Any, tail: bytes) -> None:
        """Takes a finished request. `tail`: what follows vLLM's hash in its keys."""
        # Routers would take the blocks of other requests for those of a prompt that has only the same token ids.
        if not request.cache_salt and not request.mm_features and request.prompt_embeds is None:
            self._arrived.append(_Finished(request, tail, min(request.num_computed_tokens, request.num_tokens - 1)))

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        # vLLM creates its publisher after its connector.
        while (theirs := self._engine.event_publisher()) is None or (namespace := self._binding.namespace) is None:
            if self._closed.wait(_POLL):
                return
        self._publisher = Publisher(theirs, self._spacing, self._residence)
        self._segments = Segments(self._binding.client, namespace.name, self._spacing)
        while not self._closed.is_set():
            try:
                self._publisher.must_repeat()
                if self._can_load() and self._follow(namespace):
                    continue
            except kvkeep.Error as e:
                if e.kind not in ("unreachable", "late", "restart") and self._can_load():
                    log.warning_once("kvkeep: routers learn of no stored blocks: %s", e.message)
            except Exception:
                log.exception("kvkeep: the announcements to routers failed, and begin again in a minute")
                self._closed.wait(60)
            self._forget()
            self._withdraw_former()
            self._closed.wait(_RETRY)

    def _can_load(self) -> bool:
        return not self._closed.is_set() and not self._has_ended() and self._binding.usable is not None

    def _follow(self, namespace: kvkeep.Namespace) -> bool:
        """Announces all stored blocks, and then the changes. Returns True if that has to begin again at once."""
        self._forget()
        # In this order, the snapshot has the blocks of every listed segment, unless they were removed.
        unread, has_snapshot = deque(self._segments.keys()), False
        with namespace.watch_events(snapshot=True) as events:
            while self._can_load() and not events.ended:
                if (batch := events.next_batch(0.0 if unread and has_snapshot else _POLL)) is not None:
                    if batch.gap:
                        return True
                    self._apply(batch.events)
                    has_snapshot |= batch.snapshot_end
                if has_snapshot and unread:
                    self._repeat([unread.popleft() for _ in range(min(len(unread), _SEGMENTS_PER_READ))])
                elif has_snapshot:
                    self._withdraw_former()
                    self._describe_requests()
                    if self._publisher.must_repeat():
                        return True
                self._publisher.flush()
        return False

    def _forget(self) -> None:
        self._former.update(item for item in self._stored.items() if item[1])
        self._stored = {}

    def _withdraw_former(self) -> None:
        former, self._former = self._former, {}
        self._publisher.removed(list(former.values()))
        self._publisher.flush()

    def _apply(self, events: Sequence[kvkeep.Event]) -> None:
        removed = {}
        for event in events:
            if (what := event.what) == "stored" and self._group in event.groups:
                if len(self._stored) < MAX_BLOCKS:
                    self._stored.setdefault(event.key, b"")
                else:
                    log.warning_once("kvkeep: routers learn of only %d of the stored blocks", MAX_BLOCKS)
            elif what == "removed" and self._group in event.groups and (hashes := self._stored.pop(event.key, b"")):
                removed[event.key] = hashes
        self._publisher.removed(list(removed.values()))
        self._segments.remove(list(removed))

    def _repeat(self, keys: list[bytes]) -> None:
        self._segments.remove([key for key in keys if key not in self._stored and len(self._stored) < MAX_BLOCKS])
        if current := [key for key in keys if key in self._stored]:
            for segment in self._segments.read(current):
                self._announce(segment)

    def _describe_requests(self) -> None:
        spacing = self._spacing
        while self._arrived:
            finished, every = self._arrived.popleft(), spacing.block_tokens // spacing.hash_tokens
            hashes = finished.request.block_hashes[every - 1 :: every][: finished.tokens // spacing.block_tokens]
            finished.keys = [each + finished.tail for each in hashes]
            if finished.keys:
                self._waiting.append(finished)
        for finished in [each for each in self._waiting if each.keys[each.described] in self._stored]:
            while finished.described < len(finished.keys) and finished.keys[finished.described] in self._stored:
                finished.described += 1
            if finished.described == len(finished.keys):
                self._waiting.remove(finished)
            self._describe(finished)

    def _describe(self, finished: _Finished) -> None:
        keys, size = finished.keys[: finished.described], self._spacing.segment_blocks
        starts = range(0, len(keys), size)
        known = next((at // size for at, key in enumerate(keys) if not self._stored.get(key)), len(starts))
        if not self._segments.touch([keys[min(start + size, len(keys)) - 1] for start in starts[:known]]):
            known = 0
        if segments := [self._segment(finished, start, min(start + size, len(keys))) for start in starts[known:]]:
            self._segments.write(segments)
            for segment in segments:
                self._announce(segment)

    def _segment(self, finished: _Finished, first: int, end: int) -> Segment:
        request, spacing = finished.request, self._spacing
        every, adapter = spacing.event_tokens // spacing.hash_tokens, request.lora_request
        start, stop = (block * spacing.block_tokens // spacing.hash_tokens for block in (first, end))
        return Segment(
            first,
            request.block_hashes[start - 1] if first else None,
            request.block_hashes[start + every - 1 : stop : every],
            request.all_token_ids[first * spacing.block_tokens : end * spacing.block_tokens],
            finished.tail,
            adapter.lora_int_id if adapter else None,
            adapter.lora_name if adapter else None,
        )

    def _announce(self, segment: Segment) -> None:
        # Routers drop a block whose parent they do not know.
        if segment.parent_hash is not None and not self._stored.get(segment.parent_hash + segment.tail):
            return
        size = self._spacing.hashes_per_block
        ends = (last + segment.tail for last in segment.hashes[size - 1 :: size])
        keys = list(itertools.takewhile(self._stored.__contains__, ends))
        for is_announced, run in itertools.groupby(range(len(keys)), lambda at: bool(self._stored[keys[at]])):
            if is_announced:
                continue
            blocks = list(run)
            # Dynamo counts the announcements of a block, and forgets it only after as many removals.
            self._publisher.removed([self._former.pop(keys[at]) for at in blocks if keys[at] in self._former])
            self._publisher.stored(segment, blocks[0], blocks[-1] + 1)
            self._stored.update((keys[at], b"".join(segment.hashes[at * size : (at + 1) * size])) for at in blocks)
