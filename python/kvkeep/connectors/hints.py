"""Hints of clients about the session of a request. The fields are the same for all engines, but each engine passes them in another way
(docs/concepts/hints.md):

    {"session": "agent-7", "kind": "tool", "due_in_s": 30}

A wrong hint never fails a request. It is ignored and logged, at most once a minute.
"""

from __future__ import annotations

import logging
import math
import reprlib
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import kvkeep

from .option_values import seconds

MAX_SESSION_BYTES = 256
MAX_DUE_SECONDS = 365 * 86_400
MAX_TTL_SECONDS = 100 * 365 * 86_400
KINDS = ("unspecified", "chat", "user", "tool", "subagent", "batch")
FIELDS = ("session", "kind", "replace", "store", "ttl_s", "paused", "due_in_s", "finished")
"""If several fields describe the next request, the last one in this order counts."""
ACTION = "kvkeep.session"
"""Type of the action with these fields in the `kv_hints` of a request."""
_WARN_EVERY = 60.0


@dataclass(frozen=True, slots=True)
class SessionHints:
    """The session of a request, and what its client expects of it. vLLM pickles this."""

    session: str = ""
    kind: str = "unspecified"
    next: str | float | None = None
    """When the next request comes: "finished" (never), "paused" (at an unknown time), or in this number of seconds."""
    replace: bool = False
    """The request replaces the stored conversation, which is not kept as a branch."""
    store: bool = True
    """False: the session only names the request for the eviction policy, and is not stored."""
    ttl: float | None = None
    """The stored session is deleted this many seconds after its last change. None: it keeps its time to live."""
    is_kept: bool = False
    """The client has expressly asked to store the session, so it is not an implicit one."""

    def info(self, input_tokens: int = 0) -> kvkeep.RequestInfo:
        return kvkeep.RequestInfo(self.kind, input_tokens=input_tokens, session=self.session, hint=self.next)


def in_envelope(envelope: Any) -> Any:
    """Returns the fields in the `kv_hints` of vLLM or SGLang, or None."""
    return next((action.payload for action in (envelope.actions if envelope else ()) if action.action_type == ACTION), None)


class HintReader:
    """Reads the hints of requests. Thread safe."""

    def __init__(self, log: logging.Logger):
        self._log, self._warned_at = log, -math.inf

    def read(self, given: Any, session: str | None = None) -> SessionHints:
        """`given`: the fields, as the client has sent them. None: there are none. `session`: the session that the engine itself names."""
        found, wrong, fields = {}, [], [("session", session)] if session else []
        if isinstance(given, Mapping):
            fields += sorted(given.items(), key=lambda item: FIELDS.index(item[0]) if item[0] in FIELDS else -1)
        elif given is not None:
            wrong.append(reprlib.repr(given))
        for field, value in fields:
            try:
                found |= _parsed(field, value)
            except ValueError:
                wrong.append(f"{field}={reprlib.repr(value)}")
        if wrong and time.monotonic() - self._warned_at >= _WARN_EVERY:
            self._warned_at = time.monotonic()
            self._log.warning(
                "kvkeep: ignored a wrong hint of a request: %.300s. The fields are %s; docs/concepts/hints.md describes them",
                ", ".join(wrong),
                ", ".join(FIELDS),
            )
        return SessionHints(**found)


def _parsed(field: str, value: Any) -> dict[str, Any]:
    """Returns the attribute of SessionHints for a field. Raises ValueError if the field or its value is wrong."""
    match field, value:
        case "session", str() if len(value.encode()) <= MAX_SESSION_BYTES:
            return {"session": value}
        case "kind", str() if value in KINDS:
            return {"kind": value}
        case "replace", bool():
            return {field: value}
        case "store", bool():
            return {"store": value, "is_kept": value}
        case "paused" | "finished", bool():
            return {"next": field} if value else {}
        case "due_in_s" | "ttl_s", str():
            return _parsed(field, seconds(field, value))
        case "due_in_s", int() | float() if not isinstance(value, bool) and 0 <= value <= MAX_DUE_SECONDS:
            return {"next": float(value)}
        case "ttl_s", int() | float() if not isinstance(value, bool) and 1 <= value <= MAX_TTL_SECONDS:
            return {"ttl": float(value)}
    raise ValueError(field)
