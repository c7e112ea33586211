"""Memory cgroups below that of this process. They count the page cache and /dev/shm as well as the heap."""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
from testbed import eventually

MOUNT = Path("/sys/fs/cgroup")
ADVICE = "With cgroup v1, run it as root. With v2, run it under `systemd-run --user --scope -p Delegate=yes`"


def join(group: Path, pid: int) -> None:
    """Memory that the process has already touched is not charged to the group."""
    (group / "cgroup.procs").write_text(str(pid))


def members(group: Path) -> set[int]:
    return set(map(int, (group / "cgroup.procs").read_text().split()))


@contextlib.contextmanager
def limited_groups(count: int, limit_bytes: int) -> Iterator[list[Path]]:
    """Creates groups with this much memory each, and no swap."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    with contextlib.ExitStack() as undo:
        try:
            if "memory" in own:
                parent = MOUNT / "memory" / own["memory"].lstrip("/")
                limit = "memory.limit_in_bytes"
                swap = "memory.swappiness"
            else:
                parent = MOUNT / own[""].lstrip("/")
                limit = "memory.max"
                swap = "memory.swap.max"
                _enable_controller(parent, undo)
            groups = [_create(parent, undo) for _ in range(count)]
            for group in groups:
                (group / limit).write_text(str(limit_bytes))
                if (group / swap).exists():
                    (group / swap).write_text("0")
        except OSError as error:
            raise SystemExit(f"the benchmark cannot create a memory cgroup: {error}. {ADVICE}") from None
        yield groups


def _create(parent: Path, undo: contextlib.ExitStack) -> Path:
    group = Path(tempfile.mkdtemp(prefix="kvkeep-bench-", dir=parent))
    undo.callback(group.rmdir)
    undo.callback(eventually, lambda: not members(group), what=f"the processes of {group} end")
    return group


def _enable_controller(parent: Path, undo: contextlib.ExitStack) -> None:
    """Version 2 limits only the children of a group without processes, so this one and its callers step aside."""
    control = parent / "cgroup.subtree_control"
    if "memory" in control.read_text().split():
        return
    aside = _create(parent, undo)
    for pid in members(parent) & {os.getpid(), *(caller.pid for caller in psutil.Process().parents())}:
        join(aside, pid)
        undo.callback(join, parent, pid)
    control.write_text("+memory")
    undo.callback(control.write_text, "-memory")
