"""Orders the slow suites for a change. Nothing here depends on the clock or the machine."""

import hashlib
from collections.abc import Iterable, Mapping, Sequence

from suite import Suite, When
from suite_results import Result


def touched(suites: Iterable[Suite], changed: Sequence[str]) -> list[Suite]:
    """Returns the shortest first, so that as many as possible fit into the time that is left."""
    found = [suite for suite in suites if suite.when is not When.RELEASE and suite.is_touched_by(changed)]
    return sorted(found, key=lambda suite: suite.minutes)


def last_results(results: Iterable[Result]) -> dict[str, Result]:
    return {result.suite: result for result in sorted(results, key=lambda result: result.ended)}


def for_ci(
    suites: Sequence[Suite], changed: Sequence[str], results: Mapping[str, Result], content: Mapping[str, str]
) -> list[tuple[Suite, str]]:
    """Returns the suites in the order in which CI runs them, each with the reason for its place."""

    def has_passed_on_this_content(suite: Suite) -> bool:
        result = results.get(suite.name)
        return result is not None and result.passed and result.content == suite.digest(content)

    def lot(suite: Suite) -> bytes:
        """Differs for each change, so that a pipeline that keeps losing its cache does not always begin with the same suites."""
        return hashlib.sha256(f"{suite.name} {suite.digest(content)}".encode()).digest()

    in_turn = [suite for suite in suites if suite.when is When.IN_TURN]
    known = [suite for suite in in_turn if suite.name in results]
    unknown = [suite for suite in in_turn if suite.name not in results]
    known.sort(key=lambda suite: results[suite.name].ended)

    order = [(suite, "runs every time") for suite in suites if suite.when is When.ALWAYS]
    order += [(suite, "touched") for suite in touched(in_turn, changed) if not has_passed_on_this_content(suite)]
    order += [(suite, "failed last time") for suite in known if not results[suite.name].passed]
    order += [(suite, "no pass is on record") for suite in sorted(unknown, key=lot)]
    order += [(suite, f"passed on {results[suite.name].ended}") for suite in known]

    first_places: dict[str, tuple[Suite, str]] = {}
    for suite, reason in order:
        first_places.setdefault(suite.name, (suite, reason))
    return list(first_places.values())
