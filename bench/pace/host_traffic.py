"""The requests of a whole host: questions about documents of skewed popularity, and recorded traces."""

from __future__ import annotations

import itertools
import json
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from random import Random

import zstandard

CHUNK_TOKENS = 512
"""As in Mooncake's traces."""


@dataclass(frozen=True, slots=True)
class Turn:
    """A request. Equal ids of chunks stand for equal prefixes."""

    at: float
    """In seconds."""
    session: int
    chunks: tuple[int, ...]
    prompt_tokens: int
    answer_tokens: int

    def prompt(self) -> list[int]:
        return list(b"".join(map(_text, self.chunks))[: self.prompt_tokens])


@cache
def _text(chunk: int) -> bytes:
    return Random(chunk).randbytes(CHUNK_TOKENS)


@dataclass(frozen=True)
class Turns:
    warm_up: list[Turn]
    """They only fill the caches."""
    timed: list[Turn]


@dataclass(frozen=True)
class Documents:
    """A request asks a new question about a document, whose popularity follows Zipf's law with the exponent 1."""

    tokens: int
    """Of all documents."""
    answer_tokens: int
    chunks: tuple[int, int] = (8, 24)
    """The shortest and the longest document."""

    def draw(self, seed: int, count: int) -> Turns:
        random = Random(f"documents {seed}")
        ids = itertools.count()
        documents: list[tuple[int, ...]] = []
        while sum(map(len, documents)) * CHUNK_TOKENS < self.tokens:
            documents.append(tuple(itertools.islice(ids, random.randint(*self.chunks))))
        weights = [1 / rank for rank in range(1, len(documents) + 1)]
        asked = random.sample(documents, len(documents))
        asked += random.choices(documents, weights, k=len(documents) + count)
        turns = []
        at = 0.0
        for session, document in enumerate(asked):
            at += random.expovariate(1)
            question = random.randint(50, 150)
            answer = random.randint(self.answer_tokens // 2, self.answer_tokens * 3 // 2)
            turns.append(Turn(at, session, (*document, next(ids)), len(document) * CHUNK_TOKENS + question, answer))
        return Turns(turns[:-count], turns[-count:])


@dataclass(frozen=True)
class Recorded:
    """Windows of a trace, laid over each other, so that the load rises while the pauses stay."""

    file: Path
    windows: int
    history_seconds: float
    """The warm-up has the last turn of each session in this time before its window."""
    span_seconds: float
    """A window begins at least so long before the end of the trace, and of its share of the trace."""
    longest_prompt: int
    """Longer ones are left out, because they would take most of a GPU."""
    longest_answer: int = 1000

    def draw(self, seed: int, count: int) -> Turns:
        random = Random(f"{self.file.name} {seed}")
        trace = self._read()
        share = (trace[-1].at - self.history_seconds) / self.windows
        ids = 1 + max(max(turn.chunks) for turn in trace)
        turns = []
        for window in range(self.windows):
            start = self.history_seconds + window * share + random.uniform(0, share - self.span_seconds)
            for turn in trace:
                if turn.at >= start - self.history_seconds and turn.at < start + share:
                    # A long session can reach into the next window, where it must be another one.
                    chunks = tuple(window * ids + chunk for chunk in turn.chunks)
                    session = turn.session * self.windows + window
                    turns.append(replace(turn, at=turn.at - start, session=session, chunks=chunks))
        turns.sort(key=lambda turn: turn.at)
        last = {turn.session: turn for turn in turns if turn.at < 0}
        return Turns(sorted(last.values(), key=lambda turn: turn.at), [turn for turn in turns if turn.at >= 0][:count])

    def _read(self) -> list[Turn]:
        with zstandard.open(self.file, "rt") as lines:
            rows = [json.loads(line) for line in lines]
        return [
            Turn(
                row["timestamp"] / 1000,
                row["session"],
                tuple(row["hash_ids"]),
                row["input_length"],
                min(max(row["output_length"], 1), self.longest_answer),
            )
            for row in rows
            if row["input_length"] <= self.longest_prompt
        ]
