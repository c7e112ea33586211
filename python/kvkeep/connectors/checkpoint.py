"""The files from which an engine loads weights, and the SHA-256 of all their bytes.

A hub's cache names each large file by its SHA-256. Other files are read once, and their digests are remembered in
`$XDG_CACHE_HOME/kvkeep/digests`. A copy of a model in a folder therefore has the same digest as the download.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from kvkeep import _native

from .identity import Unknown, digest_of

WEIGHTS = ("*.safetensors", "*.bin", "*.pt", "*.pth", "*.gguf")
"""The formats in the order in which engines prefer them."""
SETTINGS = ("adapter_config.json", "quantize_config.json", "quant_config.json", "hf_quant_config.json")
"""Files that change the computation, but are not part of a model's resolved configuration."""
_NOT_WEIGHTS = re.compile(r"(training_args|optimizer|scheduler|scaler|rng_state.*)\.\w+")
_THREADS = 4


class _Stamp(NamedTuple):
    """Changes whenever a file is written or replaced. Programs can set the time of modification, but not `changed`."""

    inode: int
    size: int
    modified: int
    changed: int

    @classmethod
    def of(cls, stat: os.stat_result) -> _Stamp:
        return cls(stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)


@dataclass(frozen=True)
class Checkpoint:
    """Files of weights in the state in which they were found. Two checkpoints are equal if no file has changed."""

    files: tuple[tuple[Path, _Stamp], ...]

    @classmethod
    def find(
        cls,
        model: str | os.PathLike[str],
        revision: str | None = None,
        *,
        cache_dir: str | None = None,
        formats: Sequence[str] = WEIGHTS,
        settings: Sequence[str] = SETTINGS,
        loaded_after_ns: int | None = None,
    ) -> Checkpoint:
        """Lists the files without reading them. Raises Unknown.

        `model`: a folder, a file, or the name of a download in `cache_dir`. `formats`: patterns of which the first
        with a match counts. `settings`: patterns of further files. `loaded_after_ns`: a time before the engine read
        the files. If they were changed later, nobody knows which version it has.
        """
        try:
            path = Path(model).expanduser()
            is_download = not (str(model) and path.exists())
            if is_download:
                path = download_of(str(model), revision, cache_dir)
            paths = [path] if path.is_file() else _files_in(path, formats, settings)
            files = tuple((each, _Stamp.of(each.stat())) for each in paths)
            if loaded_after_ns is not None and not is_download:
                _check_older(path, files, loaded_after_ns)
            return cls(files)
        except OSError as e:
            raise Unknown(f"the files of {model} cannot be read: {e}") from e

    def digest(self) -> str:
        """Returns a digest of the names and all bytes of the files. Raises Unknown if one has changed since `find`."""
        waiting = list(self.files)
        digests = {}
        errors: list[Exception] = []

        def work() -> None:
            with contextlib.suppress(IndexError):
                while not errors:
                    path, stamp = waiting.pop()
                    try:
                        digests[path] = _sha256_from_hub(path, stamp) or _sha256(path, stamp)
                    except (OSError, RuntimeError) as e:
                        errors.append(e)

        # Not an executor: its threads would keep the engine from ending.
        threads = [threading.Thread(target=work, name="kvkeep-digest", daemon=True) for _ in self.files[:_THREADS]]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if errors:
            raise Unknown(str(errors[0])) from errors[0]
        return digest_of([(path.name, digests[path]) for path, _ in self.files])


def download_of(name: str, revision: str | None = None, cache_dir: str | None = None) -> Path:
    """Returns the folder in which huggingface_hub keeps a model, without using the network. Raises Unknown."""
    try:
        from huggingface_hub import snapshot_download

        # An engine resolves a branch to a commit before it loads, and the branch can move afterwards.
        commit = getattr(revision, "resolved", revision)
        # Engines leave out the formats that they do not need, so no file is required.
        found = snapshot_download(
            name, revision=commit, cache_dir=cache_dir, local_files_only=True, ignore_patterns="*"
        )
        return Path(found)
    except Exception as e:
        # The package is missing, the name is wrong, or nothing was downloaded. These errors have no common type.
        raise Unknown(f"{name!r} is neither a folder nor a downloaded model ({type(e).__name__})") from e


def _files_in(folder: Path, formats: Sequence[str], settings: Sequence[str]) -> list[Path]:
    for pattern in (*formats, *(f"*/{each}" for each in formats)):
        if weights := [path for path in folder.glob(pattern) if not _NOT_WEIGHTS.fullmatch(path.name)]:
            return sorted({*weights, *(path for each in settings for path in folder.glob(each))})
    raise Unknown(f"{folder} contains no file named {' or '.join(formats)}")


def _check_older(folder: Path, files: Sequence[tuple[Path, _Stamp]], than_ns: int) -> None:
    """Raises Unknown if a file was written after this time, or if the folder or a link to it was exchanged."""
    changed = [path for path, stamp in files if stamp.changed > than_ns and not _sha256_from_hub(path, stamp)]
    links = [path for path in (folder.absolute(), *folder.absolute().parents) if path.is_symlink()]
    changed += [link for link in links if link.lstat().st_ctime_ns > than_ns]
    # A new entry gives a folder two equal times, whereas a rename changes only one of them.
    if (stat := folder.stat()).st_ctime_ns > than_ns and stat.st_ctime_ns != stat.st_mtime_ns:
        changed.append(folder)
    if changed:
        raise Unknown(f"{changed[0]} changed while the engine was starting")


def _sha256_from_hub(path: Path, stamp: _Stamp) -> str | None:
    """Returns the name of the blob to which a hub's cache links, unless the blob was written after the link."""
    if not path.is_symlink() or stamp.modified > path.lstat().st_mtime_ns:
        return None
    blob = path.readlink()
    return blob.name if blob.parent.name == "blobs" and re.fullmatch("[0-9a-f]{64}", blob.name) else None


def _sha256(path: Path, stamp: _Stamp) -> str:
    return _native._sha256(path, stamp, digest_of([path.resolve(), stamp]))
