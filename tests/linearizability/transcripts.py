"""A short form of token ids and keys, in which a history stays readable.

A conversation is a list of turns, each with a label and the position at which it ends. A token id is its turn's label plus its
position, and a block's key names the label of its last token. Ids or keys that are misplaced thus show as other turns.
"""

import itertools
import operator
from collections.abc import Iterable
from typing import Any

TOKENS_PER_BLOCK = 8
MISPLACED = -1
Turns = list[tuple[int, int]]


def length(turns: Turns) -> int:
    return turns[-1][1] if turns else 0


def first_tokens(turns: Turns, count: int) -> Turns:
    return [(label, min(end, count)) for label, start, end in _spans(turns) if start < count]


def _spans(turns: Turns) -> Iterable[tuple[int, int, int]]:
    return ((label, start, end) for (_, start), (label, end) in itertools.pairwise([(0, 0), *turns]))


def token_ids(turns: Turns, first: int = 0) -> list[int]:
    spans = (range(label + max(start, first), label + end) for label, start, end in _spans(turns))
    return list(itertools.chain.from_iterable(spans))


def keys(turns: Turns, blocks: int, first: int = 0) -> list[bytes]:
    return [
        b"%d:%d" % (label, block)
        for label, start, end in _spans(turns)
        for block in range(max(start // TOKENS_PER_BLOCK, first), min(end // TOKENS_PER_BLOCK, blocks))
    ]


def _runs(labels: Iterable[Any]) -> Turns:
    runs = []
    for label, run in itertools.groupby(labels):
        runs.append((label, length(runs) + len(list(run))))
    return runs


def turns_of(ids: Iterable[int]) -> Turns:
    return _runs(map(operator.sub, ids, itertools.count()))


def runs_of_keys(found: Iterable[bytes | None]) -> Turns:
    def label_of(block: int, key: bytes) -> int:
        label, index = map(int, key.split(b":"))
        return label if index == block else MISPLACED

    return _runs(key and label_of(block, key) for block, key in enumerate(found))
