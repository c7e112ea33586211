"""Several engines behind a router, on one clock, and the clients that send them requests."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from .engine import Engine, Job
from .host_traffic import Turn
from .rig import Rig
from .router import Router

_IDLE_SHARE = 0.1
"""LMCache asks its server about every waiting request in each idle step, which would take most of a case's time."""


class Host:
    def __init__(self, rig: Rig, engines: Sequence[Engine], router: Router) -> None:
        self._clock = rig.clock
        self._stride = rig.model.stride
        self.engines = engines
        for engine in engines:
            engine.idle_share = _IDLE_SHARE
        self._router = router
        self._inboxes: list[deque[Turn]] = [deque() for _ in engines]
        """vLLM takes new requests between two steps."""
        self._sent_at: dict[int, float] = {}
        """Of each session that awaits an answer."""
        self._running: list[dict[int, Job]] = [{} for _ in engines]
        """By session."""
        self.jobs: list[Job] = []
        """In the order in which their engines took them."""
        self._run_until = rig.clock.together([partial(self._serve, number) for number in range(len(engines))])

    @property
    def counters(self) -> Counter[str]:
        return sum((engine.counters for engine in self.engines), Counter())

    def cached_tokens(self, jobs: Sequence[Job]) -> int:
        """Returns the tokens of these prompts that were not computed."""
        starts = [engine.core.model_executor.starts for engine in self.engines]
        return sum(each[job.name].cached_tokens for job in jobs for each in starts if job.name in each)

    def warm_up(self, turns: Sequence[Turn], clients: int) -> None:
        """Computes the prompts, without their answers."""
        self.saturate([replace(turn, answer_tokens=1) for turn in turns], clients, len(turns))
        self.drain()

    def saturate(
        self, turns: Sequence[Turn], clients: int, count: int, max_seconds: float = math.inf
    ) -> tuple[list[float], list[Turn]]:
        """Each client sends the next turn whose session is free as soon as it has an answer.

        Returns when each of the first `count` was sent, or of those within the time, and the turns that are left."""
        end = self._clock.now() + max_seconds
        waiting = list(turns)
        times: list[float] = []

        def send() -> bool:
            while len(times) < count and len(self._sent_at) < clients and self._send_first(waiting, math.inf):
                times.append(self._clock.now())
            return len(times) == count or self._clock.now() > end

        self._run_until(send)
        return times, waiting

    def replay(self, turns: Sequence[Turn], rate: float) -> list[Job]:
        """Scales the times of the turns to this mean rate. A turn also waits for the one before it in its session."""
        scale = len(turns) / rate / (turns[-1].at - turns[0].at)
        start = self._clock.now()
        waiting = [replace(turn, at=start + (turn.at - turns[0].at) * scale) for turn in turns]
        for turn in waiting:
            self._clock.at(turn.at, bool)
        first = len(self.jobs)

        def send() -> bool:
            while self._send_first(waiting, self._clock.now()):
                pass
            return not waiting and not any(self._inboxes) and all(job.answer for job in self._unfinished())

        self._run_until(send)
        return self.jobs[first:]

    def drain(self) -> None:
        self._run_until(lambda: not self._sent_at and not any(engine.has_work for engine in self.engines))

    def _unfinished(self) -> list[Job]:
        return [job for running in self._running for job in running.values()]

    def _send_first(self, waiting: list[Turn], now: float) -> bool:
        for at, turn in enumerate(waiting):
            if turn.at > now:
                break
            if turn.session not in self._sent_at:
                loads = [len(inbox) + len(jobs) for inbox, jobs in zip(self._inboxes, self._running, strict=True)]
                self._inboxes[self._router.choose(turn.chunks, loads)].append(waiting.pop(at))
                self._sent_at[turn.session] = self._clock.now()
                return True
        return False

    def _serve(self, number: int) -> None:
        engine = self.engines[number]
        inbox = self._inboxes[number]
        running = self._running[number]
        has_mail: Callable[[], object] = inbox.__len__
        while True:
            if not inbox and not engine.has_work:
                self._clock.wait_until(math.inf, has_mail)
            while inbox:
                turn = inbox.popleft()
                job = engine.add(turn.prompt(), 1 + round((turn.answer_tokens - 1) / self._stride))
                job.arrived = self._sent_at[turn.session]
                running[turn.session] = job
                self.jobs.append(job)
            engine.step()
            for session, job in list(running.items()) if len(running) > len(engine.jobs) else ():
                if job.finish_reason not in (None, "length"):
                    raise RuntimeError(f"a request has failed: {job}")
                if job.finish_reason:
                    del running[session], self._sent_at[session]
