"""The files from which an engine loads weights, and the SHA-256 of all their bytes.

A hub's cache names each large file by its SHA-256. Other files are read once, and their digests are remembered in
`$XDG_CACHE_HOME/kvkeep/digests`. A copy of a model in a folder therefore has the same digest as the download.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from stat import S_ISDIR

from .file_digests import Stamp, remembered, sha256
from .identity import Unknown, digest_of

WEIGHTS = ("*.safetensors", "*.bin", "*.pt", "*.pth", "*.gguf")
"""The formats in the order in which engines prefer them."""
SETTINGS = ("adapter_config.json", "quantize_config.json", "quant_config.json", "hf_quant_config.json")
"""Files that change the computation, but are not part of a model's resolved configuration."""
_NOT_WEIGHTS = re.compile(r"(training_args|optimizer|scheduler|scaler|rng_state.*)\.\w+")
_THREADS = 4


@dataclass(frozen=True)
class Checkpoint:
    """Files of weights in the state in which they were found. Two checkpoints are equal if no file has changed."""

    files: tuple[tuple[Path, Stamp], ...]
    loaded_after_ns: int | None = field(default=None, compare=False)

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
        the files. If their bytes were changed later, nobody knows which version it has.
        """
        try:
            path = Path(model).expanduser()
            is_download = not (str(model) and path.exists())
            if is_download:
                path = download_of(str(model), revision, cache_dir)
            paths = [path] if path.is_file() else _files_in(path, formats, settings)
            files = tuple((each, Stamp.of(each.stat())) for each in paths)
            if loaded_after_ns is None or is_download:
                return cls(files)
            _check_older(path, files, loaded_after_ns)
            return cls(files, loaded_after_ns)
        except OSError as e:
            raise Unknown(f"the files of {model} cannot be read: {e}") from e

    def digest(self) -> str:
        """Returns a digest of the names and all bytes of the files. Raises Unknown unless the engine has them."""
        waiting = list(self.files)
        digests = {}
        errors: list[Exception] = []

        def work() -> None:
            with contextlib.suppress(IndexError):
                while not errors:
                    path, stamp = waiting.pop()
                    loaded_ns = min(stamp.changed, self.loaded_after_ns or stamp.changed)
                    try:
                        digests[path] = _sha256_from_hub(path, stamp) or sha256(path, stamp, loaded_ns)
                    except (OSError, RuntimeError, Unknown) as e:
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


class Watch:
    """Follows files that an engine can read again at any time. One thread at a time may use it."""

    def __init__(self, loaded: Checkpoint) -> None:
        self._loaded = loaded
        self._confirmed = loaded
        self._confirmed_ns = time.time_ns()
        self._reader: threading.Thread | None = None
        self._has_changed = False

    def is_same(self, now: Checkpoint) -> bool | None:
        """Returns whether `now` has the loaded bytes. None: its metadata has changed, and it is being read again."""
        if now != self._confirmed and not self._may_be_same(now):
            self._has_changed = True
        if self._has_changed:
            return False
        if now == self._confirmed:
            self._confirmed_ns = time.time_ns()
            return True
        if self._reader is None or not self._reader.is_alive():
            self._reader = threading.Thread(target=self._read, args=(now,), name="kvkeep-digest", daemon=True)
            self._reader.start()
        return None

    def _may_be_same(self, now: Checkpoint) -> bool:
        before = dict(self._confirmed.files)
        if before.keys() != dict(now.files).keys():
            return False
        touched = [(path, stamp) for path, stamp in now.files if stamp != before[path]]
        try:
            return all(
                stamp.may_have_bytes_of(before[path])
                and not any(_may_be_renamed(entry, self._confirmed_ns) for entry in (path.absolute(), path.resolve()))
                for path, stamp in touched
            )
        except (OSError, RuntimeError):
            return False

    def _read(self, now: Checkpoint) -> None:
        try:
            # This compares the present bytes with the digests that were remembered for the loaded ones.
            self._loaded.digest()
            self._confirmed = now
        except Unknown:
            self._has_changed = True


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


def _check_older(folder: Path, files: Sequence[tuple[Path, Stamp]], than_ns: int) -> None:
    """Raises Unknown if a file was written after this time, or if the folder or a link to it was exchanged. If only
    metadata may have changed, each file needs a digest from before, with which `Checkpoint.digest` compares it."""
    unnamed = [(path, stamp) for path, stamp in files if not _sha256_from_hub(path, stamp)]
    links = [path for path in (folder.absolute(), *folder.absolute().parents) if path.is_symlink()]
    entries = [entry for path, _ in unnamed for entry in (path.absolute(), path.resolve())]
    touched = [entry for entry in (*entries, *links, folder.resolve()) if _is_touched(entry, than_ns)]
    changed = [entry for entry in touched if _may_be_renamed(entry, than_ns)]
    if touched:
        # The names in a hub's cache do not say where a link led before.
        in_doubt = unnamed if set(links).isdisjoint(touched) else files
        changed += [path for path, stamp in in_doubt if not remembered(path, stamp, than_ns)]
    if changed:
        raise Unknown(f"{changed[0]} changed while the engine was starting")


def _is_touched(entry: Path, after_ns: int) -> bool:
    stat = entry.lstat()
    # A new entry gives a folder two equal times, whereas a rename or a chown changes only one of them.
    return stat.st_ctime_ns > after_ns and not (S_ISDIR(stat.st_mode) and stat.st_ctime_ns == stat.st_mtime_ns)


def _may_be_renamed(entry: Path, after_ns: int) -> bool:
    """An equal digest proves nothing then, because the engine may have loaded what had this name in the meantime."""
    return entry.parent.stat().st_mtime_ns > after_ns


def _sha256_from_hub(path: Path, stamp: Stamp) -> str | None:
    """Returns the name of the blob to which a hub's cache links, unless the blob was written after the link."""
    if not path.is_symlink() or stamp.modified > path.lstat().st_mtime_ns:
        return None
    blob = path.readlink()
    return blob.name if blob.parent.name == "blobs" and re.fullmatch("[0-9a-f]{64}", blob.name) else None
