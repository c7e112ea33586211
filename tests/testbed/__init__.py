"""What all Python suites share: real programs as processes, and waiting for them. `ops/dev/run` makes it importable."""

from .build import ROOT, install, program
from .kvkeepd import Kvkeepd, sizes
from .process import Process, StartError, clean_environment, free_port, own_host
from .seeds import seed_or, seeds
from .slow_disk import SlowDisk
from .waiting import eventually

__all__ = [
    "ROOT",
    "Kvkeepd",
    "Process",
    "SlowDisk",
    "StartError",
    "clean_environment",
    "eventually",
    "free_port",
    "install",
    "own_host",
    "program",
    "seed_or",
    "seeds",
    "sizes",
]
