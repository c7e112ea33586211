"""Runs one seed after the other on a host, which it replaces after a failure."""

import shutil
import traceback
from collections import Counter
from dataclasses import dataclass

from testbed import ROOT

from .host import Host
from .scenario import Scenario

LOGS = ROOT / "target/test-logs/load"


@dataclass
class Outcome:
    counts: Counter[str]
    failure: str | None = None


class Runner:
    def __init__(self, nodes: int) -> None:
        self._nodes = nodes
        self._host: Host | None = None

    @property
    def host(self) -> Host:
        self._host = self._host or Host(self._nodes)
        return self._host

    def run(self, seed: int) -> Outcome:
        scenario = Scenario(seed, self.host)
        try:
            scenario.run()
        except Exception as error:  # noqa: BLE001
            report = self._report(seed, scenario, error)
            self.close()
            return Outcome(scenario.counts + Counter(["seeds: failed"]), report)
        return Outcome(scenario.counts + Counter(["seeds: passed"]))

    def _report(self, seed: int, scenario: Scenario, error: Exception) -> str:
        """A seed does not fix the interleaving, so its journal and the servers' logs are kept."""
        folder = LOGS / f"{seed}-on-{self._nodes}"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "calls").write_text("".join(f"{call}\n" for call in scenario.journal.calls))
        (folder / "failure").write_text("".join(traceback.format_exception(error)))
        for node, server in enumerate(self.host.servers):
            shutil.copy(server.log_file, folder / f"node-{node}.log")
        lines = [f"seed {seed} on {self._nodes} nodes: {error}", *scenario.roles, *scenario.events, f"See {folder}"]
        return "\n  ".join(map(str, lines))

    def close(self) -> None:
        if self._host:
            self._host.close()
            self._host = None
