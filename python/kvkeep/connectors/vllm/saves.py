"""The blocks that are being saved. A save continues while the engine computes the next steps, also after its request has ended. vLLM can reuse the
blocks at any time. So a step that reuses one must first wait until the save has ended or is cancelled. This is called a fence. Only
the blocks of a handover are held instead, because a decode engine waits for them."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from .holes import Contents, Holes
from .messages import Save, WorkerReport

_MIN_REMEMBERED = 1 << 16


@dataclass(slots=True)
class _Claim:
    """Stands for a job among the remembered keys, without keeping its request."""

    ended: float = math.inf


@dataclass(slots=True)
class _Job:
    save: Save
    request: object
    workers: int
    """Number of workers that have not reported yet."""
    stored: int
    """Number of blocks from the first one on that all workers have stored so far."""
    reads: set[int]
    contents: Contents
    attempts: int
    claim: _Claim = field(default_factory=_Claim)
    abandoned: bool = False
    not_finite: bool = False
    held: list = field(default_factory=list)
    """Blocks of vLLM's pool that are not reused before the job has ended."""


@dataclass(slots=True)
class Ended:
    """A save that all workers have finished."""

    save: Save
    request: object
    """The scheduler's state of the request, which may have finished in the meantime. None: the save filled a hole."""
    stored: int
    abandoned: bool
    is_repeated: bool
    not_finite: bool = False


class Saves:
    """All running saves. Used by the scheduler's thread only."""

    def __init__(self, workers: int):
        self._workers = workers
        self._jobs: dict[int, _Job] = {}
        self._next = 0
        self._ending: list = []
        self.pool = None
        self._holes: Holes | None = None
        self._claims: dict[bytes, _Claim] = {}
        self._older_claims: dict[bytes, _Claim] = {}
        self._max_claims = _MIN_REMEMBERED

    def bind(self, pool: Any) -> None:
        self.pool, self._holes = pool, Holes(pool.blocks)
        self._max_claims = max(_MIN_REMEMBERED, len(pool.blocks))

    def __bool__(self) -> bool:
        return bool(self._jobs or self._ending) or (self._holes is not None and self._holes.is_due_soon(time.monotonic()))

    def number(self) -> int:
        """Returns the number of the next job."""
        self._next += 1
        return self._next

    def begin(self, save: Save, request, hold: bool = False, attempts: int = 0) -> None:
        reads, count = set().union(*save.blocks.ids), len(save.blocks)
        contents = self._holes.contents_of(save) if self._holes else []
        job = self._jobs[save.job] = _Job(save, request, self._workers, count, reads, contents, attempts)
        if hold and self.pool is not None:
            job.held = [self.pool.blocks[block] for block in self._blocks(save)]
            self.pool.touch(job.held)
        if len(self._claims) >= self._max_claims:
            self._older_claims, self._claims = self._claims, {}
        if not save.is_checkpoint:
            self._claims.update(dict.fromkeys(map(save.blocks.key, range(count)), job.claim))

    def hold_ended(self, save: Save) -> None:
        """For the blocks of a request that has ended. They stay out of the pool until the next step has begun their save."""
        held = [self.pool.blocks[block] for block in self._blocks(save)]
        self.pool.touch(held)
        self._ending += held

    def release_ended(self) -> None:
        if self._ending:
            self.pool.free_blocks(self._ending[::-1])
            self._ending = []

    def release_all(self) -> None:
        """The saves of handovers continue behind fences, like any others."""
        self.release_ended()
        for job in self._jobs.values():
            self._release(job)

    def _release(self, job: _Job) -> None:
        if job.held:
            # vLLM evicts the blocks in the order in which they are freed.
            self.pool.free_blocks(job.held[::-1])
            job.held = []

    def saved_since(self, keys: Iterable[bytes], since: float) -> int:
        """Returns how many of the first keys are being saved, or were saved after this time, so that a lookup has missed them."""
        count = 0
        for key in keys:
            claim = self._claims.get(key) or self._older_claims.get(key)
            if claim is None or claim.ended < since:
                break
            count += 1
        return count

    def fill_holes(self, may_save: bool) -> list[Save]:
        """Begins the further attempts that are due, or drops them."""
        due = list(self._holes.take_due(time.monotonic())) if self._holes else []
        if not may_save:
            return []
        for save, attempts in due:
            save.job = self.number()
            self.begin(save, None, attempts=attempts)
        return [save for save, _ in due]

    def that_read(self, blocks: set[int]) -> list[int]:
        """Returns the running jobs that read one of these blocks."""
        return [number for number, job in self._jobs.items() if not job.reads.isdisjoint(blocks)] if blocks else []

    def end(self, report: WorkerReport) -> list[Ended]:
        """Returns the jobs that have ended with this report."""
        over = []
        for number, ends in report.saved.items():
            job = self._jobs.get(number)
            if job is None:
                continue
            for end in ends:
                job.workers -= 1
                job.stored = min(job.stored, end.stored)
                job.abandoned |= end.abandoned
                job.not_finite |= end.not_finite
            if job.workers <= 0:
                del self._jobs[number]
                self._release(job)
                job.claim.ended = time.monotonic()
                if job.stored < len(job.save.blocks):
                    self._leave_hole(job)
                over.append(Ended(job.save, job.request, job.stored, job.abandoned, job.attempts > 0, job.not_finite))
        return over

    def _leave_hole(self, job: _Job) -> None:
        for key in map(job.save.blocks.key, range(job.stored, len(job.save.blocks))):
            self._claims.pop(key, None)
            self._older_claims.pop(key, None)
        if self._holes is not None and not job.not_finite:
            self._holes.add(job.save, job.contents, job.stored, job.attempts + 1, job.claim.ended)

    @staticmethod
    def _blocks(save: Save):
        return (block for ids in save.blocks.ids for block in ids if block >= 0)
