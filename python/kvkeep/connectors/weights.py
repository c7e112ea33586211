"""A quick weights id from samples. It misses changes of a few rows, so the connectors identify weights with `checkpoint`, and use this id
only to recognize the namespaces that KVKeep 0.2 created.

The digest covers the configuration of the model, and names, sizes, headers and samples of every tensor in its weight files. So it changes
if a fine-tuned model is copied over another one, and no file is read completely.
"""

from __future__ import annotations

import hashlib
import json
import os
from pathlib import Path

from .checkpoint import download_of
from .identity import Unknown

_SAMPLE = 4096
"""Bytes that are read at the start, in the middle and at the end of each tensor."""
_MAX_HEADER = 256 << 20
"""Maximum length of the header of a safetensors file."""
_PLAIN_SAMPLES = 64
"""Number of samples of a weight file that is not a safetensors file."""
_WEIGHTS = ("*.safetensors", "*.bin", "*.pt", "*.pth", "*.gguf")
_CONFIGURATION = ("config.json", "adapter_config.json", "quantize_config.json", "hf_quant_config.json")


def of_weights(model: str | os.PathLike[str], hub_revision: str | None = None) -> str | None:
    """Returns the digest of the weights of a model or an adapter. None: there are none, or they cannot be read. Then do not share blocks.

    `model`: a folder, or a name on a hub. Of a name, the local copy of `hub_revision` (None: main) is read. Nothing is downloaded.
    """
    folder = Path(model) if os.path.isdir(model) else _local_copy(str(model), hub_revision)
    if folder is None:
        return None
    try:
        # Engines prefer safetensors files, and other copies of the model may have no other files.
        files = sorted(folder.glob("*.safetensors"))
        files = files or sorted({path for pattern in _WEIGHTS for path in folder.glob(pattern)})
        if not files:
            return None
        digest = hashlib.blake2b(digest_size=16)
        for name in _CONFIGURATION:
            if (folder / name).is_file():
                _take(digest, name.encode(), (folder / name).read_bytes())
        for path in files:
            _take(digest, path.name.encode(), str(path.stat().st_size).encode())
            with path.open("rb") as file:
                for sample in _samples(file, path):
                    _take(digest, sample)
        return digest.hexdigest()
    except (OSError, ValueError):
        return None


def _local_copy(name: str, hub_revision: str | None) -> Path | None:
    """The folder in which huggingface_hub keeps its copy of a model."""
    try:
        return download_of(name, hub_revision)
    except Unknown:
        return None


def short(weights_id: str) -> bytes:
    """Eight bytes of a weights id, which are appended to the keys of an adapter."""
    return hashlib.blake2b(weights_id.encode(), digest_size=8).digest()


def _samples(file, path: Path):
    size = path.stat().st_size
    if path.suffix == ".safetensors":
        # A safetensors file has the length of the header (8 bytes), a JSON header with the offsets of the tensors, and the tensors.
        length = int.from_bytes(file.read(8), "little")
        if not 2 <= length <= min(_MAX_HEADER, size - 8):
            raise ValueError("not a safetensors header")
        header = file.read(length)
        yield header
        spans = [tuple(tensor["data_offsets"]) for name, tensor in json.loads(header).items() if name != "__metadata__"]
        ranges = [(8 + length + first, 8 + length + end) for first, end in sorted(spans)]
    else:
        step = max(size // _PLAIN_SAMPLES, _SAMPLE)
        ranges = [(first, min(first + step, size)) for first in range(0, size, step)]
    for first, end in ranges:
        for at in (first, (first + end) // 2, max(first, end - _SAMPLE)):
            file.seek(at)
            yield file.read(min(_SAMPLE, end - at))


def _take(digest, *fields: bytes) -> None:
    """Adds each field with its length, so that different lists of fields have different digests."""
    for field in fields:
        digest.update(len(field).to_bytes(8, "little"))
        digest.update(field)
