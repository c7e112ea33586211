"""What Kubernetes does to the mode `storage`. Each event begins as soon as the probes and the budget allow."""

import contextlib
import os
import random
import re
import secrets
import time
from collections.abc import Callable, Iterator
from http import HTTPStatus
from pathlib import Path

import kube
from guarantees import require
from release import PACKAGE, Release
from testbed import ROOT
from writer import Writer

SERVERS = 3
MANUAL = ROOT / "docs/getting-started/install.md"
MANUALS_RELEASE = "kvkeep"
VALUES = {
    "mode": "storage",
    "cluster": {"secret": "cluster"},
    "tls": "tls",
    "tokens": "tokens",
    "requireCallTokens": True,
}
ALONE_S = 15


def create_secrets(releases: list[str]) -> None:
    """Also gives the clients of this process their token and certificate authority."""
    names = ",".join(f"DNS:*.{release}-nodes.default.svc" for release in releases)
    kube.run(
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"),
        *("-subj", "/CN=kvkeep", "-keyout", "tls.key", "-out", "tls.crt"),
        *("-addext", "basicConstraints=critical,CA:FALSE", "-addext", f"subjectAltName={names}"),
    )
    certificate = Path("tls.crt").absolute()
    token = secrets.token_hex()
    contents = {
        "tls": {
            "tls.crt": certificate.read_text(),
            "tls.key": Path("tls.key").read_text(),
            "ca.crt": certificate.read_text(),
        },
        "cluster": {"secret": secrets.token_hex()},
        "tokens": {"tokens": f"default {token}"},
    }
    for name, files in contents.items():
        kube.call("POST", f"{kube.CORE}/secrets", {"metadata": {"name": name}, "stringData": files})
    os.environ.update(KVKEEP_TOKEN=token, KVKEEP_CA=str(certificate))


class Storage:
    def __init__(self, release: Release, writer: Writer, seed: int) -> None:
        self.failures_in_rollouts: list[str] = []
        self._release = release
        self._writer = writer
        self._draw = random.Random(seed)
        self._pods = [f"{release.name}-{n}" for n in range(SERVERS)]

    def run_sequence(self, events: list[str]) -> None:
        for event in self._draw.sample(events, len(events)):
            EVENTS[event](self)

    def grow_volumes(self) -> None:
        self._release.say("larger volumes, with the commands of the manual")
        [commands] = re.findall(r"### Grow the volumes\n.*?```sh\n(.*?)```", MANUAL.read_text(), re.DOTALL)
        [size] = set(re.findall(r"\d+Gi\b", commands))
        [gib] = re.findall(r"nvmeGiB=(\d+)", commands)
        for value, named in [(f"nvmeGiB={gib}", size), ("storageClass=other", "storageClass")]:
            refusal = kube.attempt("helm", "upgrade", MANUALS_RELEASE, PACKAGE, "--reuse-values", f"--set={value}")
            is_explained = refusal.returncode and named in refusal.stdout and "--cascade=orphan" in refusal.stdout
            require(is_explained, "the chart names the steps", refusal.stdout)
        status = kube.run("helm", "status", MANUALS_RELEASE)
        require("STATUS: deployed" in status, "a refusal leaves the release as it was", status)

        with self._rollout():
            self._release.expect_successors(self._release.pods())
            kube.run("bash", "-euo", "pipefail", "-c", commands)
            self._release.await_ready()
        self._lose_volume(self._pods[-1])
        self._release.await_ready()
        for pod in self._pods:
            capacity = self._claim(pod)["status"]["capacity"]["storage"]
            require(capacity == size, "grown and new volumes have the larger size", f"{pod}: {capacity}")
            settings = kube.run("kubectl", "exec", pod, "--", "kvkeepd", "config", "show")
            require(f'bytes = "{gib}GiB"' in settings, "a server uses the larger size", settings)
        kube.run("helm", "upgrade", MANUALS_RELEASE, PACKAGE, "--reuse-values")

    @contextlib.contextmanager
    def _rollout(self) -> Iterator[None]:
        self._release.await_ready()
        # The client may still be recovering from an outage.
        self._writer.await_appends()
        before = len(self._writer.failures)
        yield
        self.failures_in_rollouts += self._writer.failures[before:]

    def upgrade(self) -> None:
        with self._rollout():
            self._release.say("rolling upgrade")
            self._release.upgrade()

    def evict_all(self) -> None:
        for pod in self._draw.sample(self._pods, SERVERS):
            self._evict(pod)

    def _evict(self, name: str) -> None:
        def allowed() -> bool:
            # A pod that is not ready can be evicted without using the budget.
            pods = [pod for pod in self._release.pods() if pod["metadata"]["name"] == name and kube.is_ready(pod)]
            if not (pods and kube.try_to_evict(name)):
                return False
            self._release.expect_successors(pods)
            return True

        self._release.wait(allowed, f"the budget allows the eviction of {name}")
        self._release.say(f"evicted {name}")

    def lose_volumes(self) -> None:
        for pod in self._draw.sample(self._pods, self._draw.randint(2, SERVERS)):
            self._lose_volume(pod)

    def _lose_volume(self, pod: str) -> None:
        self._release.wait(lambda: self._is_ready(pod), f"{pod} becomes ready")
        self._delete_claim(pod)
        self._evict(pod)
        self._release.say(f"{pod} has lost its volume")

    def outage(self) -> None:
        is_crash = self._draw.random() < 0.5
        self._release.await_ready()
        self._release.say("all pods crash" if is_crash else "all pods stop")
        self._release.replace_all_pods(is_crash)
        # Until the kubelet reports the outage, the budget would allow anything.
        self._release.wait(lambda: not any(map(kube.is_ready, self._release.pods())), "the outage is noticed")

    def outage_without_first_volume(self) -> None:
        self._release.await_ready()
        self._release.say("all pods stop, and the first returns alone with an empty volume")
        self._scale(0)
        self._release.wait(lambda: not self._release.pods(), "the pods end")
        self._delete_claim(self._pods[0])
        self._release.wait(lambda: not self._claim(self._pods[0]), "the claim is deleted")
        self._scale(1)
        self._release.wait(
            lambda: any(pod["status"]["phase"] == "Running" for pod in self._release.pods()), "the first pod runs"
        )
        time.sleep(ALONE_S)
        require(not self._is_ready(self._pods[0]), "a server does not begin a second cluster", "it is ready")
        self._scale(SERVERS)

    def _is_ready(self, name: str) -> bool:
        return any(pod["metadata"]["name"] == name and kube.is_ready(pod) for pod in self._release.pods())

    def _claim(self, pod: str) -> dict | None:
        return kube.call("GET", f"{kube.CLAIMS}/data-{pod}", unless=(HTTPStatus.NOT_FOUND,))

    def _delete_claim(self, pod: str) -> None:
        """Kubernetes keeps the claim until its pod has ended, and gives the next pod a new one."""
        kube.call("DELETE", f"{kube.CLAIMS}/data-{pod}")

    def _scale(self, replicas: int) -> None:
        path = f"{kube.APPS}/statefulsets/{self._release.name}/scale"
        kube.call("PATCH", path, {"spec": {"replicas": replicas}})


EVENTS = {
    "upgrade": Storage.upgrade,
    "evictions": Storage.evict_all,
    "lost-volumes": Storage.lose_volumes,
    "outage": Storage.outage,
    "first-volume": Storage.outage_without_first_volume,
}


def run(name: str, seed: int, events: Callable[[Storage], None]) -> None:
    endpoints = [f"https://{name}-{n}.{name}-nodes.default.svc:7070" for n in range(SERVERS)]
    with Release(name, SERVERS, VALUES) as release, Writer(endpoints, seed) as writer:
        release.await_ready()
        writer.await_appends(30)
        storage = Storage(release, writer, seed)
        events(storage)
        release.await_ready()
        writer.stop_and_check()
        for pod in (f"{name}-{n}" for n in range(SERVERS)):
            release.wait(
                lambda pod=pod: release.ctl(pod, "cluster", "status").returncode == 0,
                "the cluster becomes healthy without an admin",
            )
        release.say(f"all {writer.appends} acknowledged appends are intact. Failed: {dict(writer.failed_kinds)}")
        require(not storage.failures_in_rollouts, "no append fails during a rollout", storage.failures_in_rollouts[:10])
