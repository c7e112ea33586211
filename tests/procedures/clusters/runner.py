"""Performs the actions of a sequence on a cluster under load, and reports their costs and the first broken guarantee."""

import argparse
import resource
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Protocol, TypeVar

from guarantees import Broken
from sequence import Result
from testbed.cluster import Cluster

from clusters.load import Load


class LoadedCluster(Protocol):
    cluster: Cluster
    load: Load
    story: list[str]
    outcomes: Counter[str]


Subject = TypeVar("Subject", bound=LoadedCluster)


def perform_all(
    seed: int,
    subject: Subject,
    actions: Iterable[Callable[[Subject], object]],
    options: argparse.Namespace,
    close: Callable[[bool], None],
) -> Result:
    """`close` ends the nodes, and is told whether to keep their logs."""
    result = Result(seed, Counter(), Counter(), subject.outcomes)
    story = subject.story
    try:
        for action in actions:
            name = action.__name__
            if name not in options.without:
                story.append(name)
                began = cpu_and_wall_seconds(subject.cluster)
                action(subject)
                result.actions[name] += 1
                ended = cpu_and_wall_seconds(subject.cluster)
                result.seconds.update({(name, kind): ended[kind] - began[kind] for kind in ended})
    except Exception as error:  # noqa: BLE001 - whatever ends a sequence is reported with its seed
        is_guarantee = isinstance(error, Broken)
        name = next(line for line in reversed(story) if not line.startswith(" "))
        result.broken_guarantee = f"{error.guarantee if is_guarantee else type(error).__name__}, in {name}"
        story.append(f"BROKEN: {error if is_guarantee else traceback.format_exc()}")
    finally:
        keep_logs = bool(options.keep and result.broken_guarantee)
        close(keep_logs)
        subject.load.close()
    result.outcomes.update(subject.load.outcomes)
    result.report = "\n".join(story + ([f"logs: {subject.cluster.folder}"] if keep_logs else []))
    return result


def cpu_and_wall_seconds(cluster: Cluster) -> dict[str, float]:
    ended = sum(sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return {"cpu": ended + cluster.cpu_seconds(), "wall": time.monotonic()}
