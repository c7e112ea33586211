"""The oracle excuses a failed call only for what running clients did at the same time."""

from dataclasses import replace

import pytest

from load.cast import Role
from load.host import MAX_RESERVED_BYTES, MAX_TRANSFERS, Access
from load.journal import Call
from load.oracle import GRACE_SECONDS, Absence, Oracle
from load.prefixes import MIB, Model

HEALTHY = Role(1, "healthy", "engine", True, 0, Access("", "", ""), Model("acme", MIB, 1), (0,), "socket", "heap", ())
VICTIM = replace(HEALTHY, client="victim", is_healthy=False)
NOW = 100
LARGE_PUT = Call(VICTIM.name, "put", 0, "hot", MAX_RESERVED_BYTES // MIB, "cached")
GETS = [Call(VICTIM.name, "get", 0, "hot", 1)] * MAX_TRANSFERS


def failed(kind: str, outcome: str, details: str = "") -> Call:
    return Call(HEALTHY.name, kind, NOW, "hot", 1, "cached" if kind == "put" else "", NOW + 0.1, outcome, details)


def excuse(call: Call, others: list[Call], frozen_for: float = 0, victim: Role = VICTIM) -> str | None:
    oracle = Oracle([HEALTHY, victim])
    oracle.absences += [Absence(victim.name, NOW - frozen_for)] if frozen_for else []
    return oracle.excuse(call, [call, *others])


CASES = [
    (failed("put", "in_progress"), [LARGE_PUT]),
    (failed("put", "throttled", "limits.max_reserved_bytes"), [LARGE_PUT]),
    (failed("lookup", "throttled"), GETS),
]


@pytest.mark.parametrize(("call", "others"), CASES)
def test_only_running_clients_of_the_same_node_excuse_a_refusal(call: Call, others: list[Call]) -> None:
    assert excuse(call, others)
    assert excuse(call, others, frozen_for=GRACE_SECONDS / 2)
    assert not excuse(call, others, frozen_for=GRACE_SECONDS + 0.1)
    assert not excuse(call, others, victim=replace(VICTIM, node=1))
    assert not excuse(call, others[1:])
    assert not excuse(call, [replace(other, ended=NOW - 1, outcome="late") for other in others])


@pytest.mark.parametrize(
    "call",
    [
        replace(failed("put", "in_progress"), retention="keep"),
        replace(failed("put", "in_progress"), name="another prefix"),
        replace(failed("put", "throttled", "limits.max_reserved_bytes"), retention="durable"),
        failed("put", "throttled", "the tenant has used its quota"),
        failed("put", "late"),
        failed("get", "throttled"),
        failed("save", "throttled"),
    ],
)
def test_no_load_excuses_other_failures(call: Call) -> None:
    assert not excuse(call, [LARGE_PUT, *GETS])
