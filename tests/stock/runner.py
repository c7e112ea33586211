"""Runs sequences on a shared deployment, which it replaces if a sequence could not clean up."""

import traceback

from testbed.sequences import Violation

from stock import sequence
from stock.callers import WrongRefusal
from stock.deployment import SETUPS, Deployment
from stock.journal import Journal
from stock.libraries import NodeProcess
from stock.world import World

SHOWN_LOG_LINES = 10


class Runner:
    def __init__(self, setup: str, is_old: bool = False) -> None:
        self._setup = setup
        self._is_old = is_old
        self._node = NodeProcess()
        self._deployment: Deployment | None = None

    def run(self, seed: int) -> tuple[Journal, str]:
        """Returns what has happened, and a report if the sequence has failed."""
        self._deployment = self._deployment or Deployment(SETUPS[self._setup], self._is_old)
        journal = Journal()
        try:
            with World(self._deployment, self._node, f"{self._setup}-{seed}", journal) as world:
                sequence.run(world)
        except Exception as error:  # noqa: BLE001 (every failure needs its seed and its history)
            journal.violations.append(
                error if isinstance(error, Violation) else Violation("error", traceback.format_exc())
            )
        if not journal.violations:
            return journal, ""
        report = self._report(seed, journal)
        if not isinstance(journal.violations[-1], WrongRefusal):
            self._deployment.close()
            self._deployment = None
        return journal, report

    def _report(self, seed: int, journal: Journal) -> str:
        lines = [*map(str, journal.violations), *journal.history()]
        for node, server in enumerate(self._deployment.servers):
            lines += [f"node {node}: {line}" for line in server.log().splitlines()[-SHOWN_LOG_LINES:]]
        for route, proxy in self._deployment.proxies.items():
            lines += [f"{route}: {line}" for line in proxy.log().splitlines()[-SHOWN_LOG_LINES:]]
        flags = f"--setups {self._setup} --seed {seed} --sequences 1{' --old-server' * self._is_old}"
        return "\n".join([*lines, f"repeat: ops/dev/run --script tests/stock/main.py {flags}"])

    def close(self) -> None:
        if self._deployment:
            self._deployment.close()
        self._node.close()
