"""Reads the values of options, which often arrive as text from JSON, YAML or a shell. Errors name the option."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping
from typing import Any

from .. import _native

_MAX_MICROSECONDS = 2**32 - 1
_MAX_FACTOR = 100


class Default(float):
    """A time limit that the user has not set. A transfer may exceed it as long as it makes progress."""


def time_limit(limit: float) -> dict[str, Any]:
    """Returns the arguments of `kvkeep.Call` for the time limit of a transfer."""
    return {"deadline": limit, "sliding_deadline": isinstance(limit, Default)}


def seconds(name: str, value: object, bare: float = 1.0) -> float:
    """Reads a number, which counts `bare` seconds, or a text with a unit, such as "500ms". Raises ValueError."""
    if isinstance(value, int | float) and 0 <= value < math.inf:
        return value * bare
    try:
        return _native._duration(str(value), bare)
    except ValueError as e:
        raise ValueError(f"kvkeep's option {name}: {e}") from None


def microseconds(name: str, value: object) -> int:
    """Reads a number of microseconds, or a text with a unit. Raises ValueError."""
    exact = seconds(name, value, 1e-6) * 1e6
    if exact and not 0.5 < exact <= _MAX_MICROSECONDS:
        raise ValueError(
            f"kvkeep's option {name}: {value!r} is not between 1 microsecond and 71 minutes; "
            'write microseconds, or add a unit, as in "0.25ms"'
        )
    return round(exact)


def factor(name: str, value: object) -> float:
    """Reads a number from 0 to 100. Raises ValueError."""
    with contextlib.suppress(ValueError):
        if 0 <= (number := float(str(value))) <= _MAX_FACTOR:
            return number
    raise ValueError(f"kvkeep's option {name}: {value!r} is not a number from 0 to {_MAX_FACTOR}")


def names(name: str, value: object) -> tuple[str, ...]:
    """Reads a list of names, or a text that separates them with commas. Raises ValueError."""
    given = value.split(",") if isinstance(value, str) else value
    if not isinstance(given, list | tuple) or not all(isinstance(each, str) for each in given):
        raise ValueError(f"kvkeep's option {name}: {value!r} is not a list of names")
    return tuple(filter(None, map(str.strip, given)))


def switch(name: str, value: object) -> bool:
    """Reads true or false. Python alone would take the text "false" for true. Raises ValueError."""
    if not isinstance(value, str):
        return bool(value)
    if (word := value.strip().lower()) not in ("true", "yes", "on", "1", "false", "no", "off", "0", ""):
        raise ValueError(f"kvkeep's option {name}: {value!r} is neither true nor false")
    return word in ("true", "yes", "on", "1")


def session_option(options: Mapping[str, object]) -> str | None:
    """Returns the option that asks for sessions which survive a power cut, if one does. Raises ValueError."""
    return next((name for name in ("durable_sessions", "persistent_sessions") if switch(name, options.get(name))), None)
