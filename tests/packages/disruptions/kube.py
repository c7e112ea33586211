"""The Kubernetes of tests/packages/with-kubernetes. Whatever is polled uses the API, since kubectl needs much CPU time to start."""

import json
import ssl
import subprocess
import urllib.error
import urllib.request
from http import HTTPStatus

from guarantees import require

API = "https://127.0.0.1:6443"
CORE = "/api/v1/namespaces/default"
APPS = "/apis/apps/v1/namespaces/default"
VOLUMES = "/api/v1/persistentvolumes"
CLAIMS = f"{CORE}/persistentvolumeclaims"

_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_TLS.check_hostname = False
_TLS.verify_mode = ssl.CERT_NONE
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=_TLS))


def call(method: str, path: str, body: dict | None = None, unless: tuple[HTTPStatus, ...] = ()) -> dict | None:
    """Returns the reply, or None if its status is in `unless`."""
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": "Bearer admin", "Content-Type": kind}
    request = urllib.request.Request(API + path, body and json.dumps(body).encode(), headers, method=method)
    try:
        with _OPENER.open(request, timeout=120) as reply:
            return json.load(reply)
    except urllib.error.HTTPError as error:
        if error.code in unless:
            return None
        error.add_note(f"{method} {path}: {error.read().decode()}")
        raise


def attempt(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=900, check=False
    )


def run(*command: str) -> str:
    result = attempt(*command)
    require(result.returncode == 0, "a command succeeds", f"{' '.join(command)}: {result.stdout}")
    return result.stdout


def is_ready(pod: dict) -> bool:
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def try_to_evict(pod: str) -> bool:
    """Returns whether the disruption budget has allowed it."""
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    return bool(call("POST", f"{CORE}/pods/{pod}/eviction", eviction, unless=(HTTPStatus.TOO_MANY_REQUESTS,)))


def crash(pod: dict) -> None:
    [container] = pod["status"]["containerStatuses"]
    run("ctr", "tasks", "kill", "--signal=KILL", container["containerID"].removeprefix("containerd://"))
