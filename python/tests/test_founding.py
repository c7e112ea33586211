"""The first node of `--join` begins a cluster only if a majority of that list has none."""

import ipaddress
import shutil
from collections.abc import Iterator

import pytest
from testbed import eventually
from testbed.cluster import Cluster, Node

NO_MAJORITY = "begins no cluster until a majority of --join has answered"
HAS_ONE = "another node of --join has one"
LOGGED_ATTEMPT = "cannot join the cluster yet"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster({"cluster.silence_timeout_ms": 2000}) as cluster:
        yield cluster


def new_nodes(cluster: Cluster, count: int) -> list[Node]:
    """Returns stopped nodes with empty data folders."""
    cluster.nodes += [cluster.new_node(None) for _ in range(count)]
    for node in cluster.nodes:
        node.data.mkdir(mode=0o700)
    return list(cluster.nodes)


def listed_nodes(cluster: Cluster, count: int) -> list[Node]:
    """Returns stopped nodes that all have the same `--join`, as in the Helm chart."""
    nodes = new_nodes(cluster, count)
    for node in nodes:
        node.flags += ["--join", ",".join(each.peer_address for each in nodes)]
    return nodes


def start_together(*nodes: Node) -> None:
    for node in nodes:
        node.start(wait=False)
    for node in nodes:
        node.wait()


def assert_waits(node: Node, reason: str) -> None:
    """The log has every tenth attempt to join, so the third entry comes long after the 5 s that the node waits anyway."""
    eventually(lambda: node.is_ready() or node.log().count(LOGGED_ATTEMPT) >= 3 and reason in node.log(), 120)
    assert not node.is_ready(), node.log()


def listed(node: Node, kind: str) -> list[str]:
    """Returns the names of the tenants or nodes, or none if the node cannot tell yet."""
    return [each["name"] for each in (node.ctl(kind, "list", check=False) or {}).get(f"{kind}s", [])]


def form_and_stop(nodes: list[Node]) -> None:
    """Leaves a cluster of three voters that has the tenant `acme`."""
    start_together(*nodes)
    eventually(lambda: nodes[0].run_ctl("tenant", "set-quota", "acme", "--dram", "16MiB").returncode == 0, 120)
    eventually(lambda: all(node.status().get("nodes_that_can_fail") for node in nodes), 120)
    for node in nodes:
        node.kill()


def test_a_first_node_without_its_folder_waits_for_the_others_and_joins_them(cluster: Cluster) -> None:
    first, second, third = nodes = listed_nodes(cluster, 3)
    form_and_stop(nodes)
    shutil.rmtree(first.data)
    assert_waits(first.start(wait=False), NO_MAJORITY)
    start_together(second, third)
    first.wait()
    eventually(lambda: "acme" in listed(first, "tenant"))


def test_a_node_without_a_majority_outweighs_two_empty_ones_and_the_flag(cluster: Cluster) -> None:
    first, second, third = nodes = listed_nodes(cluster, 3)
    form_and_stop(nodes)
    shutil.rmtree(first.data)
    shutil.rmtree(second.data)
    third.start()
    second.start(wait=False)
    first.environment["KVKEEP_BEGIN_CLUSTER"] = "true"
    assert_waits(first.start(wait=False), HAS_ONE)


def test_two_of_three_begin_the_cluster_but_one_with_two_names_does_not(cluster: Cluster) -> None:
    first, second, absent, also_absent = new_nodes(cluster, 4)
    host, port = second.peer_address.split(":")
    second_as_a_number = f"{int(ipaddress.ip_address(host))}:{port}"
    second.start("--join", first.peer_address, wait=False)
    seeds = [first.peer_address, second.peer_address, absent.peer_address]
    first.start("--join", ",".join([*seeds, second_as_a_number, also_absent.peer_address]), wait=False)
    assert_waits(first, "answered=2 needed=3")
    first.kill()
    first.start("--join", ",".join(seeds))
    second.wait()


def test_the_flag_lets_only_the_first_node_begin_alone(cluster: Cluster) -> None:
    first, second, _ = listed_nodes(cluster, 3)
    second.environment["KVKEEP_BEGIN_CLUSTER"] = "true"
    assert_waits(second.start(wait=False), LOGGED_ATTEMPT)
    second.kill()
    first.start("--begin-cluster")
    second.start()
    eventually(lambda: listed(second, "node") == [first.name, second.name])


def test_two_nodes_that_each_list_themselves_first_form_one_cluster(cluster: Cluster) -> None:
    new_nodes(cluster, 2)
    for node, other in zip(cluster.nodes, reversed(cluster.nodes), strict=True):
        node.flags += ["--join", f"{node.peer_address},{other.peer_address}"]
    start_together(*cluster.nodes)
    eventually(lambda: all(len(listed(node, "node")) == 2 for node in cluster.nodes))
