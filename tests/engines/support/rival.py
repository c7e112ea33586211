"""A put that stays in progress for as long as a test needs it."""

import math
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from harness import Server, wait_until
from testbed import SlowDisk


class RivalServer(Server):
    def __init__(self, folder: Path) -> None:
        self._disk = SlowDisk(folder)
        super().__init__(folder / "data", dram="256MiB", nvme="1GiB", **self._disk.environment)

    @contextmanager
    def stuck_in(self, durable_save: Callable[[], object]) -> Iterator[None]:
        """Halts the disk under a durable save, whose blocks are reserved and not readable meanwhile."""
        self._disk.set_speed(0)
        with ThreadPoolExecutor(1) as thread:
            try:
                saving = thread.submit(durable_save)
                wait_until(lambda: self._disk.waiting_calls and self.total("kvkeep_reservations"), 30, "the save waits")
                yield
            finally:
                self._disk.set_speed(math.inf)
            saving.result()
