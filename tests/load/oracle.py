"""Judges the calls of the healthy clients. Each must succeed, with two exceptions that only running clients can cause:

- `throttled` under real overload: shortly before the call ended, the calls of running clients on its node were enough by themselves
  to reach the limit that the refusal is about.
- `in_progress` for a put without `keep`, if a running client was putting the same prefix on that node.

A frozen or dead client counts as running for `GRACE_SECONDS`, in which the server must notice it. The SDK must never give up on a put
with `keep`.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from .cast import Role
from .host import MAX_RESERVED_BYTES, MAX_TRANSFERS
from .journal import OK, Call

GRACE_SECONDS = 3
"""A second more than `limits.stall_ms`."""
REPLY_SECONDS = 1
"""The time from the server's decision to the end of the call."""
WIND_DOWN_SECONDS = 0.25
"""The server may still work on a call for this long after its client has given up."""


@dataclass
class Absence:
    """A time in which a process was frozen or dead."""

    actor: str
    began: float
    ended: float = math.inf


class Oracle:
    def __init__(self, roles: list[Role]) -> None:
        self.absences: list[Absence] = []
        self._roles = {role.name: role for role in roles}

    def excuse(self, call: Call, calls: list[Call]) -> str | None:
        """Returns why this call was allowed to fail."""
        if excuse := self._excuse(call, calls, grace=0):
            return excuse
        excuse = self._excuse(call, calls, GRACE_SECONDS)
        return excuse and f"{excuse} (just after a freeze)"

    def _excuse(self, call: Call, calls: list[Call], grace: float) -> str | None:
        role = self._roles[call.actor]
        if (
            call.kind == "put"
            and call.retention != "cached"
            and (role.program != "stock" or call.outcome != "throttled")
        ):
            return None
        for running in self._loads(call, calls, grace):
            puts = [each for each in running if each.kind == "put"]
            if call.outcome == "in_progress" and sum(self._is_same_prefix(call, put) for put in puts) > 1:
                return "in_progress beside another writer"
            if call.outcome != "throttled":
                continue
            if "max_reserved_bytes" in call.details:
                own = sum(self._bytes(put) for put in puts if self._roles[put.actor].client == role.client)
                total = sum(map(self._bytes, puts))
                if total > MAX_RESERVED_BYTES * 3 / 4 or total + own > MAX_RESERVED_BYTES:
                    return "throttled at max_reserved_bytes"
            elif (call.kind == "lookup" or "max_transfers" in call.details) and len(running) >= MAX_TRANSFERS:
                return "throttled at max_transfers"
        return None

    def _loads(self, call: Call, calls: list[Call], grace: float) -> Iterator[list[Call]]:
        """Yields the transfers of running clients at each moment at which they may have been most."""
        first = max(call.began, call.ended - REPLY_SECONDS)
        node = self._roles[call.actor].node
        nearby = [each for each in calls if self._roles[each.actor].node == node and each.kind in ("get", "put")]
        rises = [each.began for each in nearby] + [absence.ended for absence in self.absences]
        for moment in [first, *(moment for moment in rises if first < moment <= call.ended)]:
            yield [each for each in nearby if self._is_running(each, moment, grace)]

    def _is_running(self, call: Call, moment: float, grace: float) -> bool:
        ended = call.ended + (0 if call.outcome in (OK, "throttled", "in_progress") else WIND_DOWN_SECONDS)
        is_absent = any(
            absence.actor == call.actor and absence.began + grace < moment < absence.ended for absence in self.absences
        )
        return call.began <= moment <= ended and not is_absent

    def _is_same_prefix(self, one: Call, other: Call) -> bool:
        first = self._roles[one.actor]
        second = self._roles[other.actor]
        return one.name == other.name and first.model == second.model and bool({*first.ranks} & {*second.ranks})

    def _bytes(self, put: Call) -> int:
        role = self._roles[put.actor]
        return put.size * len(role.ranks) * role.model.part_bytes
