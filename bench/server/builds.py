"""What the benchmarks share that compare this build with another one."""

import argparse
import os
import time
from dataclasses import dataclass
from pathlib import Path

from testbed import Kvkeepd


@dataclass(frozen=True)
class Build:
    programs: Path
    package: Path | None
    """None: the one that this process imports."""

    def environment(self) -> dict[str, str]:
        """Returns the variables with which a Python process imports the build's package."""
        path = os.pathsep.join([str(self.package or ""), os.environ["PYTHONPATH"]]).lstrip(os.pathsep)
        return os.environ | {"PYTHONPATH": path}


def add_other_build(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("programs", type=Path, help="the folder with the other build's kvkeepd")
    parser.add_argument("package", type=Path, help="the folder with its package `kvkeep`")


def other_and_this(options: argparse.Namespace) -> list[Build]:
    return [Build(options.programs, options.package), Build(Path(os.environ["KVKEEP_PROGRAMS"]), None)]


def server_cpu_seconds(server: Kvkeepd) -> float:
    # The number of the clock that counts another process's CPU time, as clock_getcpuclockid returns it.
    return time.clock_gettime(~server.process.pid << 3 | 2)
