"""What operators see of the transports between nodes, on hosts without RDMA cards. tests/rdma has those with cards."""

import json
import shlex
import shutil
import subprocess

import pytest
from testbed import StartError, clean_environment, eventually, install, program
from testbed.cluster import Cluster

SMALL = ["--mib", "128", "--clients", "2", "--rounds", "1", "--window-ms", "200"]


def rdma_checks(node):
    checks = node.ctl("doctor", check=False)["checks"]
    return [check for check in checks if check["name"].startswith("RDMA") or check["found"].startswith("rdma:")]


def status_text(node):
    node.wait_until_ready()
    command = [program("kvkeepctl"), "--endpoint", node.endpoint, "status"]
    return " ".join(subprocess.check_output(command, text=True, env=clean_environment()).split())


def measure(*flags, remote=None):
    bench = str(program("kvkeep-bench"))
    remote = remote or f"echo Welcome; {shlex.quote(bench)}"
    command = [bench, "network", "127.0.0.1", "--remote", remote, "--json", "-", *flags]
    return subprocess.run(command, capture_output=True, text=True, env=clean_environment(), check=False)


def test_status_and_doctor_explain_why_a_node_uses_tcp():
    with Cluster({}) as cluster:
        plain = cluster.add(None)
        assert [(check["name"], check["level"]) for check in rdma_checks(plain)] == [("RDMA", "ok")]
        assert "from nodes 0 B over TCP" in status_text(plain)
        assert "blocks travel unencrypted, because the server has no TLS" in status_text(plain)

        cluster.settings["rdma.devices"] = ["absent0"]
        node = cluster.add(plain)
        problem = eventually(lambda: node.ctl("status")["transports"]["devices"][0]["problem"], 30)
        found = f"absent0: {problem['problem']}"
        advice = problem["next_step"]
        assert "this host has" in found
        assert "--rdma-devices" in advice
        assert rdma_checks(node) == [{"name": "RDMA card", "level": "warn", "found": found, "advice": advice}]
        assert f"rdma: {found}; {advice}" in node.ctl("status")["warnings"]
        assert "from nodes 0 B over RDMA, 0 B over TCP RDMA 0 of 1 card ready" in status_text(node)


def test_off_as_the_disk_space_runs_a_node_without_disks():
    with Cluster({}) as cluster:
        node = cluster.new_node(None)
        node.flags += ["--nvme-bytes", "off"]
        cluster.nodes.append(node.start_or_close())
        assert [tier["tier"] for tier in node.ctl("status")["tiers"]] == ["dram"]

        cluster.settings["nvme.bytes"] = "off"
        with pytest.raises(StartError, match=r"set nvme\.off = true"):
            cluster.add(node)


def test_nodes_verify_a_shared_name_instead_of_their_addresses():
    with Cluster({"cluster.tls_name": "kvkeep.internal"}) as cluster:
        cluster.settings |= cluster.new_authority("kvkeep.internal")
        cluster.form(2)
        first = cluster.nodes[0]
        eventually(lambda: [node["state"] for node in first.ctl("node", "list")["nodes"]] == ["serving"] * 2, 30)
        for name, message in [("other.internal", "certificate is not valid"), ("*.internal", "must be a DNS name")]:
            cluster.settings["cluster.tls_name"] = name
            with pytest.raises(StartError, match=message):
                cluster.add(first)


def test_one_command_measures_remote_hits_beside_iperf3():
    install(iperf3="iperf3")
    done = measure(*SMALL)
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert report["skipped"] == {}
    assert report["cards"] == []
    gets, iperf = (case["medians"] for case in report["cases"])
    assert gets["rdma_pct"] == 0
    [ratio] = report["ratios"]
    assert ratio["median"] == pytest.approx(gets["gb_per_s"] / iperf["gb_per_s"])


@pytest.mark.parametrize(
    ("flags", "remote", "message"),
    [
        (["--clients", "0"], None, "--clients must be 1 to 128"),
        (["--mib", "128", "--clients", "64"], None, "--mib must be at least 1024"),
        (["--rdma-devices", "a,b", "--remote-rdma-devices", "a"], None, "as many cards"),
        (SMALL, "false", "does not answer on the other host"),
        ([*SMALL, "--rdma-devices", "absent0"], None, "kvkeep-bench: get over RDMA: absent0 on the other host: "),
    ],
)
def test_a_measurement_that_cannot_run_says_why(flags, remote, message):
    done = measure(*flags, remote=remote)
    assert (done.returncode, done.stdout) == (1, "")
    assert message in done.stderr


def test_a_joining_node_with_a_refused_certificate_warns_and_takes_a_corrected_one():
    with Cluster({}) as cluster:
        right = cluster.new_authority()
        wrong = cluster.new_authority("another.example")
        cluster.settings |= right
        first = cluster.add(None)
        cluster.settings |= wrong | {"cluster.ca_file": right["cluster.ca_file"]}
        joining = cluster.new_node(first)
        cluster.nodes.append(joining.start(wait=False))
        eventually(lambda: "accepts its certificate" in joining.log(), 60, "the warning")
        assert not joining.is_ready()
        for setting in ("listen.tls_cert", "listen.tls_key"):
            shutil.copy(right[setting], wrong[setting])
        joining.wait()
        assert len(joining.status()["nodes"]) == 2
