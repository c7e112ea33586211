"""The pages of SGLang's backups that have failed, for `late_saves`."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from sglang.srt.managers.cache_controller import StorageOperation


class Page(NamedTuple):
    """What its save would have said about a page."""

    key: bytes
    parent: bytes | None
    position: int
    salt: bytes


def rest_of_backup(keys: Sequence[str], page_tokens: int) -> tuple[Sequence[str], torch.Tensor] | None:
    """Returns the hashes and host indices of the pages that follow `keys` in the backup that is calling.

    SGLang offers a backup in batches, and leaves out all that follow a failed one. It has locked their memory too.
    """
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if isinstance(operation := frame.f_locals.get("operation"), StorageOperation):
            first = operation.completed_tokens // page_tokens
            end = first + len(keys)
            hashes = operation.hash_value
            if list(hashes[first:end]) == list(keys) and len(operation.host_indices) == len(hashes) * page_tokens:
                return hashes[end:], operation.host_indices[end * page_tokens :]
    return None


def runs_of(pages: Sequence[Page]) -> Iterator[range]:
    """Yields the indices of pages that continue each other, and so can share a put."""
    first = 0
    for n, page in enumerate(pages, start=1):
        if n == len(pages) or (pages[n].parent, pages[n].position) != (page.key, page.position + 1):
            yield range(first, n)
            first = n
