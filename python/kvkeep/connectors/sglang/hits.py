"""Computes how much of a prefix can be used, from the pages that a pool has.

Side pools follow their hit policies. `ALL_PAGES` shortens the prefix to the pages in the pool, and `TRAILING_PAGES`
keeps the lengths whose last pages are stored (`restorable_prefix_pages`). `BLOCK_GROUPS`, which 0.5.23 does not
use, only reports how far the complete groups reach. If SGLang passes no keys for groups, the backend uses those of
the last `group_pages` pages of each block.
"""

from __future__ import annotations

from collections.abc import Sequence


def leading(there: Sequence[bool]) -> int:
    """Returns the number of pages before the first missing one."""
    return next((n for n, is_there in enumerate(there) if not is_there), len(there))


def ends_of_windows(there: Sequence[bool], window: int) -> list[int]:
    """Returns the lengths of all prefixes whose last `window` pages are there (all pages, if the prefix is shorter)."""
    lengths, run = [], 0
    for n, is_there in enumerate(there, start=1):
        run = run + 1 if is_there else 0
        if run >= min(n, window):
            lengths.append(n)
    return lengths


def keys_of_groups(pages: Sequence[bytes], block_pages: int, group_pages: int) -> list[bytes]:
    """Returns the keys of the groups. A group stands for a complete block of pages, and has the keys of the last pages of this block."""
    ends = range(block_pages, len(pages) + 1, block_pages)
    return [key for end in ends for key in pages[end - group_pages : end]]


def leading_groups(there: Sequence[bool], block_pages: int, group_pages: int) -> int:
    """Returns the number of pages that the groups before the first missing one stand for."""
    return leading(there) // group_pages * block_pages
