"""A round is one server, and a process with many sequences. They share its failures, one in each phase, because a start of the server
costs more than a whole sequence. The seed decides the steps and the failures, but not which calls a failure meets."""

import json
import random
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from dataclasses import dataclass, field

from testbed import Kvkeepd, clean_environment, free_port, own_host, program, sizes

SEQUENCES = 25
PHASES = 6
GRACE_MS = 100
BRIEF_SECONDS = 0.3
FORGETTING_SECONDS = 0.5
"""Longer than both: a call with a brief deadline is abandoned, and a server ends an instance without connections."""
FAILURES = {
    "pause_server": 3,
    "pause_clients": 3,
    "cut_connections": 3,
    "remove_namespaces": 1,
    "kill": 1,
    "stop": 1,
    "lose_memory": 1,
    "lose_data": 1,
}


def namespace_name(sequence: int, model: int) -> str:
    return f"sequence-{sequence}-model-{model}"


@dataclass
class Outcome:
    counts: Counter = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)


class Failures:
    """Each method is one failure, which is over when it returns."""

    def __init__(self, server: Kvkeepd, worker: subprocess.Popen, victims: list[int]) -> None:
        self._server = server
        self._worker = worker
        self._victims = victims

    def pause_server(self) -> None:
        self._server.pause()
        time.sleep(FORGETTING_SECONDS)
        self._server.resume()

    def pause_clients(self) -> None:
        self._worker.send_signal(signal.SIGSTOP)
        time.sleep(FORGETTING_SECONDS)
        self._worker.send_signal(signal.SIGCONT)

    def cut_connections(self) -> None:
        print("cut", file=self._worker.stdin, flush=True)
        time.sleep(FORGETTING_SECONDS)

    def remove_namespaces(self) -> None:
        for sequence in self._victims:
            # It may not exist yet.
            self._server.run_ctl("namespace", "remove", namespace_name(sequence, 0), "--yes")

    def kill(self) -> None:
        self._server.restart()

    def stop(self) -> None:
        self._server.stop()
        self._server.start()

    def lose_memory(self) -> None:
        self._server.lose_memory()
        self._server.start()

    def lose_data(self) -> None:
        """As when a pod without a volume moves."""
        self._server.kill()
        shutil.rmtree(self._server.data)
        self._server.start()


def start_server(draw: random.Random) -> Kvkeepd:
    flags = ["--listen", f"{own_host()}:{free_port()}", *sizes("64MiB", draw.choice([None, "128MiB"]))]
    server = Kvkeepd(*flags)
    settings = server.folder / "kvkeep.toml"
    settings.write_text(f"[limits]\ninstance_grace_ms = {GRACE_MS}\n")
    server.flags += ["--config", settings]
    return server.start_or_close()


def run_round(seed: int) -> Outcome:
    draw = random.Random(seed)
    failures = draw.choices(list(FAILURES), list(FAILURES.values()), k=PHASES - 1)
    with start_server(draw) as server:
        command = [sys.executable, "-m", "sdk.worker", str(seed), server.endpoint, server.address]
        environment = clean_environment() | {"KVKEEP_KVKEEPD": str(program("kvkeepd"))}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, env=environment, **pipes) as worker:
            try:
                causes = Failures(server, worker, [draw.randrange(SEQUENCES) for _ in range(3)])
                run_phases(worker, [lambda: None, *(getattr(causes, name) for name in failures)], draw)
                results = json.loads(worker.communicate()[0])
            finally:
                worker.kill()
    outcome = Outcome(Counter(f"server: {name}" for name in failures))
    for number, result in enumerate(results):
        outcome.counts.update(result["counts"])
        outcome.counts[f"sequences: {'failed' if result['failure'] else 'passed'}"] += 1
        if result["failure"]:
            place = f"seed {seed}, sequence {number}, with {failures} from phase 2 on"
            outcome.failures.append(f"{place}: {result['failure']}\n{result['steps']}")
    return outcome


def run_phases(worker: subprocess.Popen, failures: list, draw: random.Random) -> None:
    for fail in failures:
        meets_calls = draw.random() < 0.6
        if not meets_calls:
            fail()
        print("run", file=worker.stdin, flush=True)
        if meets_calls:
            time.sleep(draw.uniform(0, 0.15))
            fail()
        print("join", file=worker.stdin, flush=True)
        assert worker.stdout.readline(), f"the clients' process has ended with {worker.wait()}"
