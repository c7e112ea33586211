"""The keys and the weights id that docs/getting-started/connectors.md recommends for new connectors, in any language.

This file needs only the standard library, so a connector without the SDK can copy it.
"""

import hashlib
import struct
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

HASH_ALGORITHM = "kvkeep-keys-v1"
"""The `hash_algorithm` of a layout with these keys."""


class Media(NamedTuple):
    """An image or other input for which the prompt contains only placeholder tokens."""

    first_token: int
    tokens: int
    sha256: bytes


def block_keys(
    token_ids: Sequence[int], tokens_per_block: int, *, salt: str = "", adapter: str = "", media: Iterable[Media] = ()
) -> list[bytes]:
    """Returns the key of each complete block. `adapter` is the `weights_id` of the request's adapter."""
    if tokens_per_block < 1:
        raise ValueError(f"tokens_per_block must be at least 1, but is {tokens_per_block}")
    media_of_block = defaultdict(list)
    for first_token, tokens, sha256 in sorted(media):
        media_of_block[first_token // tokens_per_block].append(_u32(first_token, tokens) + sha256)

    keys = []
    key = _hash(HASH_ALGORITHM.encode(), salt.encode(), adapter.encode())
    for block in range(len(token_ids) // tokens_per_block):
        start = block * tokens_per_block
        key = _hash(key, _u32(*token_ids[start : start + tokens_per_block]), *media_of_block[block])
        keys.append(key)
    return keys


def weights_id(files: Mapping[str, str], settings: Mapping[str, str]) -> str:
    """Identifies a model or an adapter. `files` maps the name of each file to its SHA-256 in lowercase hexadecimal."""
    if not files:
        raise ValueError("files is empty: name at least one, or different weights would get the same id")
    return _hash(b"kvkeep-weights-v1", _hash_map(files), _hash_map(settings)).hex()


def _hash_map(entries: Mapping[str, str]) -> bytes:
    pairs = sorted((name.encode(), value.encode()) for name, value in entries.items())
    return _hash(*(field for pair in pairs for field in pair))


def _hash(*fields: bytes) -> bytes:
    return hashlib.sha256(b"".join(_u32(len(field)) + field for field in fields)).digest()


def _u32(*numbers: int) -> bytes:
    return struct.pack(f"<{len(numbers)}I", *numbers)
