"""The requests of the benchmark. They are the same for every store, on a simulated GPU and on a real one."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable
from dataclasses import dataclass
from random import Random

from .engine import Engine, Job

CLIENTS = (4, 8, 16, 24)
"""Each sends its next request as soon as it has an answer. The last two need more KV cache than the GPU has."""
SEEDS = 3
REQUESTS, TRIES = 60, 5
"""For each number of clients, and of each hit."""
WORKING_SETS = (0.75, 3)
"""As multiples of the DRAM."""
HIT_TOKENS = (64, 1024, 8192, 65_536)
BUSY_TOKENS = 2048
"""A busy engine gets a new prompt of this length in every step."""


def text(random: Random, tokens: int) -> list[int]:
    return list(random.randbytes(tokens))


def percentile(values: Iterable[float], percent: int) -> float:
    ordered = sorted(values)
    return ordered[math.ceil(len(ordered) * percent / 100) - 1]


@dataclass(frozen=True)
class Trace:
    """A request is one of the contexts, all equally popular, and a new question. Lengths are mean numbers of tokens."""

    name: str
    context: int
    question: int
    answer: int
    grows: bool = False
    """Question and answer join the context."""


CHAT = Trace("chat", context=4000, question=200, answer=64, grows=True)
DOCUMENTS = Trace("documents", context=8000, question=100, answer=32)
NO_REUSE = Trace("no reuse", context=0, question=4000, answer=32)


@dataclass(frozen=True)
class Point:
    """Requests per second and seconds to the first token, with one number of clients."""

    throughput: float
    mean: float
    p90: float

    def __str__(self) -> str:
        return f"{self.throughput:.2f} ({self.mean * 1e3:.0f} / {self.p90 * 1e3:.0f})"


class Requests:
    def __init__(self, trace: Trace, working_set: int, requests: int, seed: int = 1) -> None:
        """`requests`: for each number of clients. `working_set`: the tokens of all contexts after these."""
        self._trace = trace
        self._requests = requests
        self._random = Random(f"{trace.name} {seed}")
        self.contexts: list[list[int]] = [] if trace.context else [[]]
        """Each number of clients begins with these."""
        growth = trace.grows * requests * (trace.question + trace.answer)
        if trace.context and (left := working_set - growth) < trace.context:
            raise ValueError(f"the requests add {growth} tokens to a working set of {working_set}: send fewer")
        while trace.context and left > 0:
            self.contexts.append(text(self._random, min(left, self._about(trace.context))))
            left -= len(self.contexts[-1])
        # All numbers of clients get the same lengths, so that their results are comparable.
        self._lengths = [(self._about(trace.question), self._about(trace.answer)) for _ in range(requests)]

    def _about(self, tokens: int) -> int:
        return self._random.randint(tokens // 2, tokens * 3 // 2)

    def draw(self) -> list[tuple[int, list[int], int]]:
        """Returns the context, the question and the length of the answer of the requests for one number of clients."""
        trace = self._trace
        random = self._random
        contexts = self.contexts
        # The turns of a chat follow each other, so one with many would leave the other clients idle.
        most = max(2, math.ceil(self._requests / len(contexts))) if trace.grows else self._requests
        numbers = random.sample(range(len(contexts)), self._requests, counts=[most] * len(contexts))
        return [
            (number, text(random, question), answer)
            for number, (question, answer) in zip(numbers, self._lengths, strict=True)
        ]


class Traffic(Requests):
    def __init__(self, engine: Engine, trace: Trace, working_set: int, requests: int, seed: int = 1) -> None:
        super().__init__(trace, working_set, requests, seed)
        self._engine = engine
        self.jobs: list[Job] = []

    def fill(self) -> None:
        """Computes each context once."""
        for context in filter(None, self.contexts):
            self.jobs += self._engine.answer(context)

    def measure(self) -> list[Point]:
        return [self._measure(clients) for clients in CLIENTS]

    def _measure(self, clients: int) -> Point:
        engine = self._engine
        trace = self._trace
        contexts = list(self.contexts)
        waiting = self.draw()
        running: list[tuple[int, Job]] = []
        began = engine.clock.now()
        while waiting or running:
            for number, question, tokens in list(waiting):
                if len(running) < clients and not (trace.grows and number in dict(running)):
                    waiting.remove((number, question, tokens))
                    running.append((number, engine.add(contexts[number] + question, tokens)))
            engine.run_until(lambda: len(engine.jobs) < len(running))
            for number, job in [each for each in running if each[1].finish_reason]:
                if job.finish_reason != "length":
                    raise RuntimeError(f"a request has failed: {job}")
                running.remove((number, job))
                self.jobs.append(job)
                if trace.grows:
                    contexts[number] = job.prompt + job.answer
        times = [job.first_token for job in self.jobs[-self._requests :]]
        return Point(len(times) / (engine.clock.now() - began), statistics.mean(times), percentile(times, 90))


def hits(engine: Engine, lengths: Iterable[int], tries: int) -> dict[tuple[int, bool], float]:
    """Returns the p95 of the time to the first token of a stored prompt, by length and whether the engine is busy."""
    random = Random("hits")

    def step(is_busy: bool) -> None:
        if is_busy and len(engine.jobs) < 4:
            engine.add(text(random, BUSY_TOKENS))
        engine.step()

    def first_token(stored: Job, is_busy: bool) -> float:
        engine.forget()
        for _ in range(2 * is_busy):
            step(is_busy)
        job = engine.add(stored.prompt)
        while not job.finish_reason:
            step(is_busy)
        return job.first_token

    prompts = {tokens: engine.answer(text(random, tokens + 1))[0] for tokens in lengths}
    return {
        (tokens, is_busy): percentile((first_token(stored, is_busy) for _ in range(tries)), 95)
        for tokens, stored in prompts.items()
        for is_busy in (False, True)
    }
