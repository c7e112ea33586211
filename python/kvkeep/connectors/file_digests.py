"""The SHA-256 that a file had when an engine loaded it.

A `chown` leaves the same trace as a write that restores the time of modification, so the file is read again after
either. To compare the result with, each path has a record of its last contents, and of the time since which it has had
them. The records lie beside the digests that the native module remembers, which also limits their number.
"""

from __future__ import annotations

import contextlib
import json
import os
import tempfile
from pathlib import Path
from typing import NamedTuple

from kvkeep import _native

from .identity import Unknown, digest_of

_MAX_READS = 4
"""Each change of metadata interrupts the reading of a file, and Kubernetes makes two for each pod that starts."""


class Stamp(NamedTuple):
    """Changes whenever a file is written or replaced. Programs can set the time of modification, but not `changed`."""

    inode: int
    size: int
    modified: int
    changed: int

    @classmethod
    def of(cls, stat: os.stat_result) -> Stamp:
        return cls(stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)

    def may_have_bytes_of(self, other: Stamp) -> bool:
        return self._replace(changed=other.changed) == other


class _Record(NamedTuple):
    sha256: str
    first: Stamp
    """The earliest state in which the file was seen with these bytes."""


def remembered(path: Path, stamp: Stamp, at_ns: int) -> str | None:
    """Returns the digest that the file already had at this time, unless `stamp` shows that it was written since."""
    try:
        digest, first = json.loads(_place_of(path).read_bytes())
        record = _Record(digest, Stamp(*first))
        return record.sha256 if stamp.may_have_bytes_of(record.first) and record.first.changed <= at_ns else None
    except (OSError, RuntimeError, ValueError, TypeError):
        return None


def sha256(path: Path, stamp: Stamp, loaded_ns: int) -> str:
    """Returns the digest of the bytes that the file has had since `loaded_ns`. Raises Unknown and OSError."""
    former = remembered(path, stamp, loaded_ns)
    for _ in range(_MAX_READS):
        now = Stamp.of(path.stat())
        is_in_doubt = now != stamp or now.changed > loaded_ns
        if is_in_doubt and not (former and now.may_have_bytes_of(stamp)):
            break
        try:
            digest = _native._sha256(path, now, digest_of([path.resolve(), now]))
        except OSError:
            if Stamp.of(path.stat()) == now:
                raise
            continue
        _remember(path, now, digest)
        if is_in_doubt and digest != former:
            break
        return digest
    raise Unknown(f"{path} changed after the engine had begun to load it")


def _remember(path: Path, stamp: Stamp, digest: str) -> None:
    # The native module warns if it cannot write to this folder.
    with contextlib.suppress(OSError, RuntimeError):
        place = _place_of(path)
        if digest == remembered(path, stamp, stamp.changed):
            # This marks it as recently used.
            os.utime(place)
            return
        place.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile("w", dir=place.parent, delete=False) as file:
            os.fchmod(file.fileno(), 0o644)
            json.dump(_Record(digest, stamp), file)
        os.replace(file.name, place)


def _place_of(path: Path) -> Path:
    """Links are not resolved, since a link that has moved must not lead to the record of its new target."""
    cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(cache, "kvkeep/digests", digest_of(["record", path.absolute()]))
