"""The blocks that are being saved. A save continues while the engine computes the next steps, also after its request has ended. vLLM can reuse the
blocks at any time. So a step that reuses one must first wait until the save has ended or is cancelled. This is called a fence. Only
the blocks of a handover are held instead, because a decode engine waits for them."""

from __future__ import annotations

from dataclasses import dataclass, field

from .messages import Save, WorkerReport


@dataclass(slots=True)
class _Job:
    save: Save
    request: object
    workers: int
    """Number of workers that have not reported yet."""
    stored: int
    """Number of blocks from the first one on that all workers have stored so far."""
    abandoned: bool = False
    held: list = field(default_factory=list)
    """Blocks of vLLM's pool that are not reused before the job has ended."""


@dataclass(slots=True)
class Ended:
    """A save that all workers have finished."""

    save: Save
    request: object
    """The scheduler's state of the request, which may have finished in the meantime."""
    stored: int
    abandoned: bool


class Saves:
    """All running saves. Used by the scheduler's thread only."""

    def __init__(self, workers: int):
        self._workers = workers
        self._jobs: dict[int, _Job] = {}
        self._job_of: dict[int, set[int]] = {}
        self._next = 0
        self.pool = None

    def __bool__(self) -> bool:
        return bool(self._jobs)

    def number(self) -> int:
        """Returns the number of the next job."""
        self._next += 1
        return self._next

    def begin(self, save: Save, request, hold: bool = False) -> None:
        job = self._jobs[save.job] = _Job(save, request, self._workers, len(save.blocks))
        if hold and self.pool is not None:
            job.held = [self.pool.blocks[block] for block in self._blocks(save)]
            self.pool.touch(job.held)
        for block in self._blocks(save):
            self._job_of.setdefault(block, set()).add(save.job)

    def that_read(self, blocks) -> set[int]:
        """Returns the running jobs that read one of these blocks."""
        if not self._job_of:
            return set()
        jobs: set[int] = set()
        for block in blocks:
            jobs |= self._job_of.get(block, jobs)
        return jobs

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
            if job.workers <= 0:
                del self._jobs[number]
                if job.held:
                    # vLLM evicts the blocks in the order in which they are freed.
                    self.pool.free_blocks(job.held[::-1])
                for block in self._blocks(job.save):
                    readers = self._job_of.get(block)
                    if readers is not None:
                        readers.discard(number)
                        if not readers:
                            del self._job_of[block]
                over.append(Ended(job.save, job.request, job.stored, job.abandoned))
        return over

    @staticmethod
    def _blocks(save: Save):
        return (block for ids in save.blocks.ids for block in ids if block >= 0)
