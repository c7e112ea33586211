"""An installation of the chart, as an orchestrator sees it: through its pods' probes and its disruption budget."""

import json
import subprocess
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Self

import kube
import yaml
from testbed import ROOT, eventually

FOLDER = ROOT / "ops/helm/kvkeep"
VERSION = yaml.safe_load((FOLDER / "Chart.yaml").read_text())["version"]
PACKAGE = f"kvkeep-{VERSION}.tgz"
IMAGE = "localhost/kvkeep"
PATIENCE_S = 300
"""Less than `cluster.replace_after_ms`, so that no step passes by waiting until a node counts as lost."""
SMALL = {
    "dramGiB": 0.25,
    "nvmeGiB": 1,
    "cpu": "50m",
    "config": "nvme.keep_free_bytes = 0",
    "image": {"repository": IMAGE, "pullPolicy": "Never"},
}


class Release:
    def __init__(self, name: str, size: int, values: dict) -> None:
        self.name = name
        self.size = size
        self._values = SMALL | values
        self._upgrades = 0
        self._replaced: set[str] = set()

    def __enter__(self) -> Self:
        values = Path(f"{self.name}.json")
        values.write_text(json.dumps(self._values))
        self.say("installation")
        kube.run("helm", "install", self.name, PACKAGE, f"--values={values}")
        return self

    def __exit__(self, *_: object) -> None:
        kube.run("helm", "uninstall", self.name)
        self.wait(lambda: not self.pods(), "the pods end")
        kube.call("DELETE", f"{kube.CLAIMS}?labelSelector=app.kubernetes.io/instance={self.name}")

    def say(self, text: str) -> None:
        print(f"{time.strftime('%X')} {self.name}: {text}", flush=True)

    def pods(self) -> list[dict]:
        return kube.call("GET", f"{kube.CORE}/pods?labelSelector=app.kubernetes.io/instance={self.name}")["items"]

    def wait(self, condition: Callable[[], object], what: str) -> None:
        try:
            eventually(condition, PATIENCE_S, what, every=0.2)
        except AssertionError as error:
            for pod in self.pods():
                name = pod["metadata"]["name"]
                error.add_note(f"{name}, ready: {kube.is_ready(pod)}\n{self.ctl(name, 'status').stdout}")
                error.add_note(self.ctl(name, "cluster", "status").stdout)
            raise

    def ctl(self, pod: str, *words: str) -> subprocess.CompletedProcess[str]:
        return kube.attempt("kubectl", "exec", pod, "--", "kvkeep", *words)

    def expect_successors(self, pods: Iterable[dict]) -> None:
        """These pods stay ready for a moment, which must not count."""
        self._replaced |= {pod["metadata"]["uid"] for pod in pods}

    def await_ready(self) -> None:
        def count() -> int:
            return sum(kube.is_ready(pod) and pod["metadata"]["uid"] not in self._replaced for pod in self.pods())

        self.wait(lambda: count() == self.size, "all pods become ready")

    def upgrade(self) -> None:
        """Rolls out the same programs under another tag."""
        self._upgrades += 1
        tag = f"{self.name}.{self._upgrades}"
        kube.run("ctr", "images", "tag", f"{IMAGE}:{VERSION}", f"{IMAGE}:{tag}")
        self.expect_successors(self.pods())
        kube.run("helm", "upgrade", self.name, PACKAGE, "--reuse-values", f"--set=image.tag={tag}")
        self.await_ready()

    def replace_all_pods(self, is_crash: bool) -> None:
        pods = self.pods()
        self.expect_successors(pods)
        if is_crash:
            for pod in pods:
                kube.crash(pod)
        for pod in pods:
            kube.call("DELETE", f"{kube.CORE}/pods/{pod['metadata']['name']}")
