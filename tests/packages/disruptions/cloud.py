"""What a cloud adds to Kubernetes: it provides, grows and deletes volumes, and keeps the logs of deleted pods."""

import contextlib
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from pathlib import Path

import kube

POD_LOGS = Path("/var/log/pods")
KEPT_LOGS = Path("/var/log/kept")
STORAGE_CLASS = {
    "metadata": {"name": "cloud", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "kubernetes.io/no-provisioner",
    "allowVolumeExpansion": True,
}
ANY_HOST = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}


class Cloud:
    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._ends = threading.Event()
        self._pool = ThreadPoolExecutor(1)

    def __enter__(self) -> None:
        KEPT_LOGS.mkdir()
        kube.call("POST", "/apis/storage.k8s.io/v1/storageclasses", STORAGE_CLASS)
        self._running = self._pool.submit(self._run)

    def __exit__(self, *_: object) -> None:
        self._ends.set()
        self._pool.shutdown()
        shutil.copytree(KEPT_LOGS, self._logs, dirs_exist_ok=True)
        self._running.result()

    def _run(self) -> None:
        while not self._ends.wait(0.5):
            _keep_logs()
            claims = kube.call("GET", kube.CLAIMS)["items"]
            _delete_volumes_without(claims)
            for claim in claims:
                if claim["status"]["phase"] == "Pending":
                    _provide(claim)
                elif claim["status"]["capacity"] != claim["spec"]["resources"]["requests"]:
                    _grow(claim)


def _keep_logs() -> None:
    # The kubelet deletes the folder of a pod at any moment.
    with contextlib.suppress(FileNotFoundError):
        for log in POD_LOGS.glob("*/*/*.log"):
            kept = KEPT_LOGS / f"{log.parts[-3].removeprefix('default_')}.{log.name}"
            if not kept.exists():
                kept.hardlink_to(log)


def _delete_volumes_without(claims: list[dict]) -> None:
    claimed = {claim["metadata"]["uid"] for claim in claims}
    for folder in Path("volumes").glob("*"):
        if folder.name not in claimed:
            shutil.rmtree(folder)


def _provide(claim: dict) -> None:
    name = claim["metadata"]["uid"]
    folder = Path("volumes", name).absolute()
    folder.mkdir(parents=True, exist_ok=True)
    volume = {
        "capacity": claim["spec"]["resources"]["requests"],
        "accessModes": claim["spec"]["accessModes"],
        "storageClassName": "cloud",
        "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
        "local": {"path": str(folder)},
        "nodeAffinity": {"required": ANY_HOST},
    }
    kube.call("POST", kube.VOLUMES, {"metadata": {"name": name}, "spec": volume}, unless=(HTTPStatus.CONFLICT,))


def _grow(claim: dict) -> None:
    """A folder has no size, so only the records change."""
    capacity = {"capacity": claim["spec"]["resources"]["requests"]}
    kube.call("PATCH", f"{kube.VOLUMES}/{claim['spec']['volumeName']}", {"spec": capacity})
    kube.call("PATCH", f"{kube.CLAIMS}/{claim['metadata']['name']}/status", {"status": capacity})
