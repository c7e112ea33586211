"""How an engine tells the adapter its identity. LMCache passes on the name of the model and the cache salt, and keeps
objects apart by both, so whatever is in them also separates the objects in L1.

    model name    MODEL#kvkeep.CONFIGURATION.VALUES.NODE
    cache salt    kvkeep.WEIGHTS.SUFFIX.SALT

The name must be known when the workers start. The salt carries what takes longer, or differs between requests.
"""

from __future__ import annotations

import enum
import hashlib
import re
from typing import NamedTuple

PRIVATE = "private"
"""In place of the weights: only the engine that chose the suffix finds these objects."""
PROBE = "probe"
"""In place of the user's salt: the object is compared, and not stored."""
SPEED_SETTING = "lmcache.kvkeep_us_per_token"
"""The setting of a request in which the engine sends its measured time per token. It does not separate objects."""
_MAX_SALT = 128
"""LMCache's limit."""
_MODEL = re.compile(r"(.*)#kvkeep\.([0-9a-f]{32})\.(exact|quantized|opaque)\.(\d+of\d+|all)", re.DOTALL)
_SALT = re.compile(r"kvkeep\.([0-9a-f]{32}|private)\.((?:[0-9a-f]{2}){0,16})\.(=.*|#[0-9a-f]{32}|probe)", re.DOTALL)


class Contents(enum.StrEnum):
    """How well two computations of the same object agree."""

    EXACT = "exact"
    QUANTIZED = "quantized"
    OPAQUE = "opaque"
    """Objects can contain padding, recurrent state, or tokens outside of a window."""


class ModelTag(NamedTuple):
    model: str
    configuration: str
    contents: Contents
    node: str = "all"
    """The ranks that one of LMCache's servers has, such as `1of2`. Each server numbers its own from zero."""

    def __str__(self) -> str:
        return f"{self.model}#kvkeep.{self.configuration}.{self.contents}.{self.node}"

    @classmethod
    def parse(cls, name: str) -> ModelTag | None:
        """None: the engine uses LMCache's own connector."""
        found = _MODEL.fullmatch(name)
        return cls(found[1], found[2], Contents(found[3]), found[4]) if found else None


class SaltTag(NamedTuple):
    weights: str
    """A digest, or PRIVATE."""
    suffix: bytes
    """Stands for the adapter, and for a reset."""
    user: str
    """`=` and the user's salt, `#` and its digest, or PROBE."""

    @classmethod
    def of(cls, weights: str, suffix: bytes, salt: str) -> SaltTag:
        tag = cls(weights, suffix, f"={salt}")
        fits = len(str(tag)) <= _MAX_SALT and not re.search(r"[@/\\\0]", salt)
        return tag if fits else cls(weights, suffix, f"#{digest_of_salt(salt).hex()}")

    def __str__(self) -> str:
        return f"kvkeep.{self.weights}.{self.suffix.hex()}.{self.user}"

    @classmethod
    def parse(cls, salt: str) -> SaltTag | None:
        found = _SALT.fullmatch(salt)
        return cls(found[1], bytes.fromhex(found[2]), found[3]) if found else None

    @property
    def label(self) -> str:
        return self.user.removeprefix("=")

    @property
    def key_end(self) -> bytes:
        """What follows the hash of a chunk. Without a suffix, it is the same as with LMCache's own connector."""
        return (bytes.fromhex(self.user[1:]) if self.user.startswith("#") else digest_of_salt(self.label)) + self.suffix


def digest_of_salt(salt: str) -> bytes:
    return hashlib.blake2b(salt.encode(), digest_size=16, person=b"kvkeep-salt").digest()
