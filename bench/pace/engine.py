"""Sends requests to vLLM's engine core, simulated or real, and notes what its clients would see."""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol

MAX_IDLE_SECONDS = 120
_NUMBERS = itertools.count()


class Time(Protocol):
    def now(self) -> float: ...
    def sleep(self, seconds: float) -> None: ...
    def counting(self, counts: bool) -> AbstractContextManager[None]: ...


@dataclass
class Job:
    """A request. Its times are infinite until they have come."""

    name: str
    prompt: list[int] = field(repr=False)
    block_hashes: list[bytes] = field(repr=False)
    arrived: float
    answer: list[int] = field(default_factory=list, repr=False)
    first_token: float = math.inf
    """Seconds after its arrival."""
    ended: float = math.inf
    finish_reason: str | None = None


class Engine:
    def __init__(self, core: Any, clock: Time, idle_pause: float = 0.001) -> None:
        """`idle_pause`: follows a step that computes nothing, as in vLLM's own loop."""
        self.core = core
        self.clock = clock
        self._idle_pause = idle_pause
        self.idle_share = 0.0
        """The pause grows to this share of the time for which it has computed nothing, which saves many steps."""
        self.jobs: dict[str, Job] = {}
        """The unfinished ones."""
        self.counters: Counter[str] = Counter()
        """Those of the connector."""
        self._idle_seconds = 0.0

    def add(self, prompt: list[int], tokens: int = 1, hashes: Sequence[bytes] = ()) -> Job:
        """`hashes`: those of the first blocks, if they are known."""
        from vllm import SamplingParams
        from vllm.v1.request import Request

        # vLLM's front end would refuse it, and its scheduler would keep it for ever.
        if len(prompt) >= (limit := self.core.scheduler.max_model_len):
            raise ValueError(f"a prompt of {len(prompt)} tokens is too long for an engine with a length of {limit}")
        name = f"request-{next(_NUMBERS)}"
        params = SamplingParams(max_tokens=tokens, ignore_eos=True, detokenize=False)
        known = {"block_hashes": list(hashes)} if hashes else {}
        # vLLM hashes a prompt on another thread.
        request = Request(name, prompt, params, None, block_hasher=self.core.request_block_hasher, **known)
        self.jobs[name] = job = Job(name, prompt, request.block_hashes, self.clock.now())
        with self.clock.counting(True):
            self.core.add_request(request)
        return job

    def abort(self, job: Job) -> None:
        if job.name in self.jobs:
            self.core.abort_requests([job.name])
            self._finish(job, "abort")

    @property
    def has_work(self) -> bool:
        return bool(self.core.scheduler.has_requests() or self.core.batch_queue)

    def step(self) -> None:
        began = self.clock.now()
        with self.clock.counting(True):
            batches, has_computed = self.core.step_fn()
        for batch in (batches or {}).values():
            self._receive(batch)
        if not has_computed:
            self.clock.sleep(max(self._idle_pause, self.idle_share * self._idle_seconds))
        self._idle_seconds = 0 if has_computed else self._idle_seconds + self.clock.now() - began
        if self._idle_seconds > MAX_IDLE_SECONDS:
            states = {name: request.status.name for name, request in self.core.scheduler.requests.items()}
            raise TimeoutError(f"the engine has computed nothing for {MAX_IDLE_SECONDS} s, with the requests {states}")

    def run_until(self, is_over: Callable[[], object]) -> None:
        while not is_over():
            self.step()

    def run_for(self, seconds: float) -> None:
        end = self.clock.now() + seconds
        self.run_until(lambda: self.clock.now() >= end or not self.has_work)
        self.clock.sleep(max(0, end - self.clock.now()))

    def drain(self) -> None:
        """Runs until all requests and their saves have ended."""
        self.run_until(lambda: not self.has_work)

    def answer(self, *prompts: list[int]) -> list[Job]:
        jobs = [self.add(prompt) for prompt in prompts]
        self.drain()
        return jobs

    def forget(self) -> None:
        """Empties vLLM's own cache."""
        self.drain()
        if not self.core.reset_prefix_cache():
            raise RuntimeError(f"{self.used_blocks} blocks are in use although the engine is idle")

    def scatter(self, kept: int | None = None) -> None:
        """Shuffles the free blocks, as a few thousand requests do. All but `kept` of them then stay in use."""
        pool = self.core.scheduler.kv_cache_manager.block_pool
        blocks = pool.get_new_blocks(pool.get_num_free_blocks())
        Random(0).shuffle(blocks)
        pool.free_blocks(blocks[:kept])

    @property
    def used_blocks(self) -> int:
        """Without vLLM's null block."""
        pool = self.core.scheduler.kv_cache_manager.block_pool
        return int(pool.num_gpu_blocks - pool.get_num_free_blocks() - 1)

    def _receive(self, batch: Any) -> None:
        stats = batch.scheduler_stats and batch.scheduler_stats.kv_connector_stats
        self.counters.update({name: value for name, value in (stats or {}).items() if isinstance(value, int)})
        for output in batch.outputs:
            if job := self.jobs.get(output.request_id):
                job.answer += output.new_token_ids
                job.first_token = min(job.first_token, self.clock.now() - job.arrived)
                if output.finished:
                    self._finish(job, str(output.finish_reason))

    def _finish(self, job: Job, reason: str) -> None:
        job.ended = self.clock.now()
        job.finish_reason = reason
        del self.jobs[job.name]
