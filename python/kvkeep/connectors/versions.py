"""The releases of the engines that the connectors support (docs/decisions/0035-releases-of-engines.md)."""

from __future__ import annotations

import contextlib
import functools
import importlib.metadata
import importlib.util
import logging
import re
from pathlib import Path

from . import interfaces

TESTED: dict[str, tuple[str, ...]] = {
    "vllm": ("0.32.0", "0.33.0", "0.34.0", "0.35.0", "0.36.0"),
    "sglang": ("0.5.23", "1.0.1"),
    "lmcache": ("0.5.6", "0.5.7.post1"),
    "transformers": ("5.19.0", "5.27.1"),
}
"""The releases whose source code is tested. docs/engines/ says which of them were run."""
_NUMBERS = {"vllm": 2, "sglang": 3, "lmcache": 3, "transformers": 2}
"""How many numbers of a version name a release. The others only change when errors are corrected."""
_FIRST = {"vllm": "0.32", "sglang": "0.5.23", "lmcache": "0.5.6"}
"""Releases whose namespaces have no suffix: older versions of KVKeep supported no others."""
_MAX_SHOWN = 5


class UnknownVersion(RuntimeError):
    """This release of an engine does not have what the connector needs."""


def check(way: str, log: logging.Logger, *, any_version: bool = False) -> None:
    """Accepts releases that were tested, and others that have everything that this one of `interfaces.WAYS` uses. `any_version`: accepts all.

    Raises UnknownVersion with the differences.
    """
    if any_version or not (engines := untested(way)):
        return
    if changes := _changes(way, engines):
        raise UnknownVersion(_refusal(way, engines, changes))
    log.warning("kvkeep: %s was not tested, but it has all interfaces that the %s uses", _named(engines), way)


@functools.cache
def fits(way: str) -> bool:
    """Returns whether `check` accepts the installed releases."""
    # The comparison itself can fail on a release that is very different.
    with contextlib.suppress(Exception):
        return not _changes(way, untested(way))
    return False


def supported(way: str, engine: str) -> tuple[str, ...]:
    """Returns the tested versions of an engine with which a way works."""
    tested = TESTED[engine]
    # LMCache's own connector reads a field of the KV cache groups that vLLM 0.35 has removed.
    return tested[: tested.index("0.35.0")] if (way, engine) == ("lmcache connector", "vllm") else tested


def untested(way: str) -> list[str]:
    """Returns the engines of a way whose installed versions were not tested. A nightly build has the numbers of a patch, so these count too."""
    return [engine for engine in interfaces.WAYS[way].engines if version_of(engine).split("+")[0] not in supported(way, engine)]


def explain(way: str, error: Exception) -> str:
    """Returns why a connector could not be imported or created, and what to do."""
    if isinstance(error, UnknownVersion):
        return str(error)
    engines, changes = list(interfaces.WAYS[way].engines), [f"{type(error).__name__}: {error}"]
    # The comparison can be what has failed.
    with contextlib.suppress(Exception):
        changes += _changes(way, engines)
    return _refusal(way, engines, changes)


def version_of(engine: str) -> str:
    """Returns the version of the installed engine."""
    version = getattr(importlib.import_module(engine), "__version__", None)
    return version if isinstance(version, str) else importlib.metadata.version(engine)


def release_of(engine: str, version: str) -> str:
    """Returns the numbers of a version that name the release."""
    return ".".join(re.findall(r"\d+", version.split("+")[0])[: _NUMBERS[engine]])


def name_for_release(engine: str, name: str) -> str:
    """Returns the name of the namespace for the installed release. An engine can change the order of the bytes in its blocks without a notice, so
    releases share no blocks."""
    release = release_of(engine, version_of(engine))
    return name if release == _FIRST[engine] else f"{name}/{engine}-{release}"


def _folder_of(engine: str) -> Path:
    """Returns the folder that has the package of the engine."""
    return Path(importlib.util.find_spec(engine).origin).parents[1]


def _changes(way: str, engines: list[str]) -> list[str]:
    return [change for engine in engines for change in interfaces.changes(way, engine, _folder_of(engine))]


def _named(engines: list[str]) -> str:
    return " with ".join(f"{engine} {version_of(engine)}" for engine in engines)


def _refusal(way: str, engines: list[str], changes: list[str]) -> str:
    more = f"; and {len(changes) - _MAX_SHOWN} more" if len(changes) > _MAX_SHOWN else ""
    newest = " with ".join(f"{engine} {supported(way, engine)[-1]}" for engine in engines)
    return (
        f"kvkeep's {way} does not support {_named(engines)}: {'; '.join(changes[:_MAX_SHOWN])}{more}. "
        f"Install {newest}, or a newer version of kvkeep"
    )
