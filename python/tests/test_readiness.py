"""A removed node tells load balancers and Kubernetes that it is not ready, until it is restored."""

import re

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from testbed import ROOT, eventually
from testbed.cluster import Cluster

POD = ROOT / "ops/helm/kvkeep/templates/_pod.tpl"


def passed_probes(node):
    probes = re.findall(r"(\w+)Probe:\s+exec: \{command: \[kvkeepctl, (.*)\]", POD.read_text())
    return {kind for kind, words in probes if node.run_ctl(*words.split(", ")).returncode == 0}


def serves(node):
    options = [("grpc.enable_http_proxy", 0), ("grpc.default_authority", "localhost")]
    with grpc.insecure_channel(node.endpoint, options) as channel:
        return HealthStub(channel).Check(HealthCheckRequest()).status == HealthCheckResponse.SERVING


@pytest.mark.parametrize("is_away", [False, True])
def test_a_removed_node_is_alive_but_not_ready_until_it_is_restored(is_away):
    with Cluster({"cluster.silence_timeout_ms": 2000}) as cluster:
        cluster.form(3)
        first, _, third = cluster.nodes
        eventually(lambda: first.status().get("nodes_that_can_fail"), 90)
        if is_away:
            third.stop()
        first.ctl("node", "remove", "3", "--yes")
        if is_away:
            third.start()

        eventually(lambda: not serves(third), 30)
        assert passed_probes(third) == {"startup", "liveness"}
        status = third.ctl("status", check=False)
        assert status["state"] == "removed"
        assert status["counters"]["kvkeep_node_removed"] == 1
        assert sum("`kvkeep node restore 3`" in warning for warning in status["warnings"]) == 1
        [problem] = third.status()["problems"]
        assert "`kvkeep node restore 3`" in problem["next_step"]
        assert serves(first)

        first.ctl("node", "restore", "3")
        eventually(lambda: serves(third), 30)
        eventually(lambda: third.status()["state"] == "ok", 30)
        assert passed_probes(third) == {"startup", "liveness", "readiness"}
