"""The pods of a StatefulSet as processes on loopback, with the chart's flags and its readiness probe."""

import itertools
import shutil
import socket
import subprocess
from pathlib import Path

from testbed import own_host
from testbed.cluster import FIRST_PORT, Cluster, Node

CLOCK_VARIABLE = "KVKEEP_CLOCK_STEP_MS"
"""Names a file with the error of the wall clock. Only debug builds read it."""
JOINED_PODS = 3
"""The chart's `--join` lists this many."""
PROBE_TIMEOUT_S = 10


class Pod(Node):
    def __init__(self, name: str, address: str, data: Path, cluster: Cluster, programs: Path) -> None:
        self._clock_file = data.with_suffix(".clock")
        environment = {CLOCK_VARIABLE: self._clock_file}
        super().__init__(name, address, cluster.settings, data=data, programs=programs, environment=environment)
        self.clock_error_s = 0
        self.last_probe = ""

    def set_clock(self, error_s: int) -> None:
        self.clock_error_s = error_s
        self._clock_file.write_text(str(error_s * 1000))

    def has_exited(self) -> bool:
        return self.process.poll() is not None

    def passes_probe(self) -> bool:
        try:
            done = self.run_ctl("status", seconds=PROBE_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.last_probe = "no answer"
            return False
        self.last_probe = done.stderr.strip()
        return done.returncode == 0

    def lose_volume(self) -> None:
        shutil.rmtree(self.data)
        self.data.mkdir(mode=0o700)


class StatefulSet:
    def __init__(self, programs: Path) -> None:
        self.cluster = Cluster({}, programs)
        """Its nodes are all processes that an engine can reach, which includes clones."""
        self.pods: list[Pod] = []
        self._programs = programs
        self._host = own_host()
        self._numbers = itertools.count(1)
        self._silent_ports: list[socket.socket] = []

    def new_pod(self, name: str) -> Pod:
        data = self.cluster.folder / f"{name}-volume-{next(self._numbers)}"
        return Pod(name, self._new_address(), data, self.cluster, self._programs)

    def _new_address(self) -> str:
        return f"{self._host}:{FIRST_PORT + next(self._numbers)}"

    def move(self, pod: Pod) -> None:
        """Gives a stopped pod a new address. The former one neither answers nor refuses, since its backlog stays full."""
        port = int(pod.peer_address.rpartition(":")[2])
        self._silent_ports.append(socket.create_server((self._host, port), backlog=0))
        pod.peer_address = self._new_address()

    def start(self, pod: Pod) -> None:
        """`--join` gets the addresses to which the names of the first pods would resolve."""
        seeds = ",".join(seed.peer_address for seed in self.pods[:JOINED_PODS])
        pod.flags = ["--node-name", pod.name, "--nodes-listen", pod.peer_address, "--join", seeds]
        pod.start(wait=False)
        if pod not in self.cluster.nodes:
            self.cluster.nodes.append(pod)

    def close(self, keep_logs: bool) -> None:
        for port in self._silent_ports:
            port.close()
        for pod in self.cluster.nodes:
            # A pod that has only just started may not have created its folder.
            pod.data.mkdir(exist_ok=True)
        self.cluster.close(keep_logs)
        for pod in self.pods:
            pod.close()


def copy_volume(source: Path, target: Path) -> Path:
    subprocess.run(["cp", "-a", "--sparse=always", source, target], check=True)
    return target
