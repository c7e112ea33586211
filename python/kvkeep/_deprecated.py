"""The names of KVKeep 0.1, as hidden aliases that warn once. docs/operation/upgrading-old-releases.md lists them for users.

Classes, attributes and the arguments of infrequent calls are restored at import. The arguments of gets and puts and the values in results need
wrappers that would slow down every program, so these are installed when a program first uses another old name. A program of 0.1 does so
before its first call, because it needs `Format` to open a namespace, unless a connector does that for it.
"""

from __future__ import annotations

import functools
import inspect
import logging
import sys
import warnings
from collections.abc import Callable, Collection, Mapping
from typing import Any, ParamSpec, TypeVar

from . import _native

_P = ParamSpec("_P")
_R = TypeVar("_R")

CLASSES = {
    "Format": "KvLayout",
    "Got": "GetResult",
    "MappedBlock": "MappedBytes",
    "MappedMatch": "MappedPrefix",
    "Match": "CachedPrefix",
    "Place": "MemorySlice",
    "Stored": "PutResult",
}
ATTRIBUTES = {
    "CachedPrefix": {"boundary_positions": "prefix_blocks", "boundary_tokens": "prefix_tokens"},
    "Completion": {"got": "get_result", "stored": "put_result", "matched": "lookup_results"},
    "Event": {"position": "index"},
    "Geometry": {"block_bytes": "part_bytes", "place": "slice"},
    "Lease": {"positions": "blocks"},
    "MappedPart": {"shard": "rank", "block": "data"},
    "Namespace": {
        "format": "layout",
        "match": "lookup",
        "match_many": "lookup_many",
        "match_mapped": "lookup_mapped",
        "submit_match": "submit_lookup",
        "advance_revision": "update_weights",
    },
    "Region": {"place": "slice"},
    "Restored": {
        "positions": "blocks",
        "total_positions": "total_blocks",
        "usable_positions": "usable_blocks",
        "revision_matches": "weights_current",
    },
    "SessionInfo": {"cls": "durability", "positions": "blocks", "revision_matches": "weights_current"},
}
REMOVED: dict[str, tuple[Callable[[Any], object], str]] = {
    "PutResult.copies": (lambda put: int(_native.STORED in put.outcomes), "`outcomes`: a put stores one copy"),
    "PutResult.degraded": (lambda put: False, "`Appended.copies`: only sessions have several copies"),
    "Namespace.after_fork": (lambda namespace: lambda: None, "nothing: it has no effect, because forks are detected"),
}
"""Attributes that have no new name, with their value and what to use instead."""
CONSTRUCTORS = {
    "Client": {"patience": "liveness_timeout", "way": "transport"},
    "Group": {"tokens_per_block": "tokens_per_part", "shards": "ranks"},
    "KvLayout": {"layout": "memory_layout", "tokens_per_key": "tokens_per_block"},
}
METHODS = {
    "Client.namespace": {"format": "layout", "revision": "weights_id", "in_flight_max": "max_in_flight"},
    "Namespace.update_weights": {"revision": "weights_id"},
    "Sessions.open": {"cls": "durability"},
    "Sessions.append": {"from_position": "from_block"},
    "Sessions.list": {"cls": "durability"},
    "Sessions.fork": {"at_position": "at_block"},
    "Sessions.truncate": {"positions": "blocks"},
}
_GET = {"places": "buffers"}
_PUT = _GET | {"first_position": "first_block", "cls": "durability"}
FREQUENT_METHODS = {
    "Namespace.get_into": _GET,
    "Namespace.submit_get": _GET,
    "Namespace.put_from": _PUT,
    "Namespace.submit_put": _PUT,
}
OPTIONS = {
    "revision": "weights_id",
    "revisions": "weights_ids",
    "adapter_revisions": "adapter_weights_ids",
    "advance_revision": "update_weights",
    "advance": "update_weights",
    "cls": "durability",
    "match_seconds_max": "max_lookup_seconds",
    "load_seconds_max": "max_load_seconds",
    "save_seconds_max": "max_save_seconds",
    "transfer_seconds_max": "max_transfer_seconds",
    "patience": "liveness_timeout",
    "patience_seconds": "liveness_timeout_seconds",
}
"""The options of all connectors. Each connector accepts those whose new name it has."""
VALUES = {"cls": {"cache": "cached", "replicated": "durable"}, "way": {"grpc": "fastest"}}
"""The values of old arguments and options that changed together with the name."""
WORDS = {
    "cache": "cached",
    "match": "lookup",
    "wrong": "error",
    "hbm": "gpu",
    "revision": "weights",
    "format": "layout",
    "stale_revision": "stale_weights",
    "format_mismatch": "layout_mismatch",
}
"""The words that the attributes in WORD_ATTRIBUTES, `Error.kind`, `REASONS` and `TIERS` return."""
WORD_ATTRIBUTES = ("CachedPrefix.reason", "Completion.kind", "GetResult.reason", "MappedPart.reason")
KEYS = {"standing": "state", "way": "route", "wire": "transport", "verb": "method"}
"""The keys of `Namespace.describe()` and of `Error.context`."""
VLLM_METRICS = {
    "lookups": "matches",
    "lookup_late": "match_lost",
    "lookup_unreachable": "match_lost",
    "lookup_refused": "match_lost",
    "lookup_hit_tokens": "match_tokens",
    "lookup_seconds": "match_seconds",
    "save_wait_seconds": "hold_seconds",
}
"""Metrics of the vLLM connector, each with the old one to which it adds."""

_OLD_WORDS = {new: old for old, new in WORDS.items()}
_warned: set[str] = set()


def install(package: dict[str, Any]) -> None:
    """Adds the old names to the namespace of the package `kvkeep`, and to its classes."""
    for name, renamed in ATTRIBUTES.items():
        for old, new in renamed.items():
            _add_attribute(f"{name}.{old}", functools.partial(_old_value, new), f"`{new}`")
    for name, (value, advice) in REMOVED.items():
        _add_attribute(name, value, advice)
    _wrap_methods(METHODS)
    for name, renamed in CONSTRUCTORS.items():
        package[name] = _subclass(getattr(_native, name), renamed)

    def old_class(name: str) -> object:
        if name not in CLASSES:
            raise AttributeError(f"module 'kvkeep' has no attribute {name!r}")
        warn(f"kvkeep.{name}", f"kvkeep.{CLASSES[name]}")
        return package[CLASSES[name]]

    package["__getattr__"] = old_class


def warn(old: str, new: str) -> None:
    """Warns once that a program has used an old name, and prepares the package for its other ones."""
    if old not in _warned:
        _install_wrappers()
        level = 1
        frame = inspect.currentframe()
        while frame is not None and frame.f_globals is globals():
            level = level + 1
            frame = frame.f_back
        warnings.warn(f"{old} is deprecated: use {new}", DeprecationWarning, stacklevel=level)
        _warned.add(old)


def options(given: Mapping[str, Any], known: Collection[str]) -> dict[str, Any]:
    """Returns the options of a connector with today's names. The warning goes to the log, because engines hide DeprecationWarning."""

    def log(old: str, new: str) -> None:
        if old not in _warned:
            _warned.add(old)
            logging.getLogger("kvkeep").warning("kvkeep: %s is deprecated: use %s", old, new)

    renamed = {old: new for old, new in OPTIONS.items() if new in known}
    return _translated(given, renamed, "the option {}", log, ValueError)


def accepts_options(function: Callable[_P, _R]) -> Callable[_P, _R]:
    """Decorates a function whose keyword arguments are the options of a connector."""
    known = inspect.signature(function).parameters

    @functools.wraps(function)
    def call(*args: _P.args, **kwargs: _P.kwargs) -> _R:
        renamed = options(kwargs, known)
        if renamed.keys() != kwargs.keys():
            # The program can reach the connector's namespace.
            _install_wrappers()
        return function(*args, **renamed)

    return call


def _translated(
    given: Mapping[str, Any],
    renamed: Mapping[str, str],
    shown: str,
    report: Callable[[str, str], None] = warn,
    error: type[Exception] = TypeError,
) -> dict[str, Any]:
    """Returns keyword arguments with today's names and values. `shown`: the format of an old name in messages."""
    result = dict(given)
    for old in [name for name in given if name in renamed]:
        new = renamed[old]
        value = result.pop(old)
        if new in given:
            raise error(f"{shown.format(old)} is the deprecated name of {new}, and both are set: keep only {new}")
        if isinstance(value, str) and value in VALUES.get(old, ()):
            result[new] = VALUES[old][value]
            report(shown.format(f"{old}={value!r}"), f"{new}={result[new]!r}")
        else:
            result[new] = value
            report(shown.format(old), new)
    return result


def _member(name: str) -> tuple[type, str]:
    owner, member = name.split(".")
    return getattr(_native, owner), member


def _old_value(new: str, instance: object) -> object:
    value = getattr(instance, new)
    return _OLD_WORDS.get(value, value) if isinstance(value, str) else value


def _add_attribute(name: str, value: Callable[[Any], object], advice: str) -> None:
    def get(instance: object) -> object:
        warn(name, advice)
        return value(instance)

    owner, member = _member(name)
    setattr(owner, member, property(get, doc=f"Deprecated: use {advice}."))
    # Debuggers and `inspect.getmembers` read every attribute that `dir` lists.
    listed: Any = owner.__dir__
    setattr(owner, "__dir__", lambda instance: [each for each in listed(instance) if each != member])  # noqa: B010


def _wrap_methods(methods: Mapping[str, Mapping[str, str]]) -> None:
    def wrapped(name: str, method: Callable[..., object], renamed: Mapping[str, str]) -> Callable[..., object]:
        @functools.wraps(method)
        def call(*args: object, **kwargs: object) -> object:
            return method(*args, **_translated(kwargs, renamed, name + "({})"))

        return call

    for name, renamed in methods.items():
        setattr(*_member(name), wrapped(name, getattr(*_member(name)), renamed))


def _subclass(native: Any, renamed: Mapping[str, str]) -> type:
    """Returns a class that also accepts the old arguments. The constructor of a native class cannot be replaced."""

    def new(subclass: type, /, *args: object, **kwargs: object) -> object:
        return native.__new__(subclass, *args, **_translated(kwargs, renamed, native.__name__ + "({})"))

    members = {"__module__": "kvkeep", "__doc__": native.__doc__, "__signature__": inspect.signature(native)}
    return type(native.__name__, (native,), {"__new__": new, "__slots__": (), **members})


class _Word(str):
    """One of today's words that also equals its old spelling."""

    __slots__ = ()
    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str) and other == _OLD_WORDS[str(self)]:
            warn(f"the value {other!r}", repr(self))
            return True
        return str.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        equal = self.__eq__(other)
        return equal if equal is NotImplemented else not equal


def _word(value: object) -> object:
    return _Word(value) if value in _OLD_WORDS else value


class _Dict(dict[str, Any]):
    """A dict that also finds its values by their old keys."""

    def __missing__(self, key: str) -> object:
        if key not in self:
            raise KeyError(key)
        warn(f"the key {key!r}", repr(KEYS[key]))
        return self[KEYS[key]]

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key) or (key in KEYS and super().__contains__(KEYS[str(key)]))

    def get(self, key: str, default: Any = None) -> Any:
        try:
            return self[key]
        except KeyError:
            return default


def _with_old_keys(value: object) -> object:
    return _Dict({key: _with_old_keys(inner) for key, inner in value.items()}) if type(value) is dict else value


@functools.cache
def _install_wrappers() -> None:
    _wrap_methods(FREQUENT_METHODS)
    for name in WORD_ATTRIBUTES:
        _convert_attribute(name, _word)
    _convert_error_attribute("kind", _word)
    _convert_error_attribute("context", _with_old_keys)
    describe = _native.Namespace.describe
    with_old_keys = functools.wraps(describe)(lambda namespace: _with_old_keys(describe(namespace)))
    setattr(*_member("Namespace.describe"), with_old_keys)
    for name in ("REASONS", "TIERS"):
        setattr(sys.modules["kvkeep"], name, tuple(map(_word, getattr(_native, name))))


def _convert_attribute(name: str, convert: Callable[[object], object]) -> None:
    native = getattr(*_member(name))
    setattr(*_member(name), property(lambda instance: convert(native.__get__(instance)), doc=native.__doc__))


def _convert_error_attribute(name: str, convert: Callable[[object], object]) -> None:
    def get(error: Exception) -> object:
        if name not in vars(error):
            raise AttributeError(name)
        vars(error)[name] = convert(vars(error)[name])
        return vars(error)[name]

    setattr(_native.Error, name, property(get, lambda error, value: vars(error).update({name: value})))
