"""The identity of a computation: everything except the prompt that decides the values of a KV cache (docs/concepts/identity.md).

Every connector describes its engine with an `Identity`, and `binding` finds the namespace that belongs to it.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol

_HARMLESS_IN_MODELS = frozenset(
    [
        "_name_or_path",
        "name_or_path",
        "_commit_hash",
        "transformers_version",
        "use_cache",
        "return_dict",
        "output_attentions",
        "output_hidden_states",
        "id2label",
        "label2id",
        "_attn_implementation",
        "_attn_implementation_internal",
        "_attn_implementation_autoset",
    ]
)
"""Keys of a model's configuration that say where it came from or what a call returns."""


class Unknown(Exception):
    """The weights that an engine computes with cannot be identified, so it must not share blocks. The text says why."""


class Weights(Protocol):
    """The weights of a model or an adapter."""

    def digest(self) -> str:
        """Returns a digest of all values. This can take minutes, and raises Unknown."""
        ...


@dataclass(frozen=True)
class Named:
    """Weights whose digest is known, because the user has named them or the connector has computed it."""

    name: str

    def digest(self) -> str:
        return self.name


@dataclass(frozen=True)
class Identity:
    """Engines share blocks only if their identities and their layouts are equal. It can be pickled."""

    configuration: str
    """The `digest_of` the resolved settings: model configuration, quantization, data types, and the byte order."""
    weights: tuple[Weights, ...]
    """The weights of the model, and those of a draft model whose KV cache is stored with it."""

    def weights_digest(self) -> str:
        """Returns a digest of all weights. This can take minutes, and raises Unknown."""
        return digest_of([each.digest() for each in self.weights])


def digest_of(settings: object) -> str:
    """Returns 32 hexadecimal digits that are the same for equal settings in every process and on every host."""
    text = json.dumps(plain(settings), sort_keys=True)
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


def model_settings(config: Any) -> object:
    """Returns the settings of a `PreTrainedConfig` as the model runs with them, including all overrides."""
    return _without_harmless(plain(config.to_dict()))


def plain(value: object) -> object:
    """Converts settings to the types of JSON. The result contains no addresses, and does not depend on any order."""
    match value:
        case enum.Enum():
            return value.name
        case None | bool() | int() | float() | str():
            return value
        case bytes():
            return value.hex()
        case os.PathLike():
            return os.fspath(value)
        case Mapping():
            return {str(plain(key)): plain(each) for key, each in value.items()}
        case set() | frozenset():
            return sorted((plain(each) for each in value), key=lambda each: json.dumps(each, sort_keys=True))
        case list() | tuple():
            return [plain(each) for each in value]
    if hasattr(value, "__qualname__"):
        return f"{value.__module__}.{value.__qualname__}"
    if dataclasses.is_dataclass(value):
        return {field.name: plain(getattr(value, field.name, None)) for field in dataclasses.fields(value)}
    for method in ("to_dict", "tolist"):
        if hasattr(value, method):
            return plain(getattr(value, method)())
    if type(value).__repr__ is object.__repr__:
        return [plain(type(value)), plain(getattr(value, "__dict__", None))]
    return repr(value)


def _without_harmless(value: object) -> object:
    if not isinstance(value, dict):
        return value
    return {key: _without_harmless(each) for key, each in value.items() if key not in _HARMLESS_IN_MODELS}
