//! Copies of a node's data folder: clones that run at the same time, and snapshots that are outdated.

use std::fs;

use kvkeep_client::{Call, LookupQuery};
use kvkeep_tests::cluster::{Cluster, argument};
use kvkeep_tests::{Node, Options, raw};
use kvkeep_waiting::eventually;
use serde_json::Value;

use crate::addresses::{set, wait_for_addresses, wait_for_session};
use crate::durable::{check, create, id, keys_of, namespace_on};
use crate::strangers::{copy, wait_for_warning};

const OUTDATED: &str = "this node runs on an outdated copy of its data folder";

async fn three_nodes_with_a_session() -> Cluster {
    let cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    create(&namespace_on(&cluster.nodes[0]).await, 0).await;
    wait_until_settled(&cluster).await;
    cluster
}

/// Returns a stopped node at another address, with a snapshot of this one's folder.
async fn snapshot(cluster: &Cluster, of: usize) -> Node {
    let original = &cluster.nodes[of];
    let clone = cluster.next_node();
    if original.is_running() {
        original.pause();
    }
    copy(&original.data_dir(), &clone.data_dir());
    if original.is_running() {
        original.resume();
        wait_for_session(original, 0).await;
    }
    clone
}

fn marks(node: &Node) -> Value {
    fs::read(node.data_dir().join("marks")).map_or(Value::Null, |bytes| serde_json::from_slice(&bytes).unwrap())
}

async fn is_ready(node: &Node) -> bool {
    node.client().await.admin().status(&Call::default()).await.unwrap().not_ready.is_none()
}

async fn wait_until_ready(node: &Node) {
    eventually("the node is ready", async || is_ready(node).await).await;
}

/// Waits until the three nodes are ready and have heard from each other since.
async fn wait_until_settled(cluster: &Cluster) {
    for node in &cluster.nodes {
        wait_until_ready(node).await;
    }
    cluster.wait_until_serving(3).await;
}

async fn wait_until_outdated(node: &Node) {
    let admin = node.client().await.admin();
    let problem = eventually("the node knows that it is outdated", async || {
        let status = admin.status(&Call::default()).await.unwrap();
        let problem = status.not_ready.expect("an outdated copy is never ready");
        if problem.problem.contains(OUTDATED) { Ok(problem) } else { Err(problem) }
    })
    .await;
    assert!(problem.next_step.contains("--join"), "{problem:?}");
}

async fn wait_for_third(cluster: &Cluster, third: &Node) {
    let addresses = [&cluster.nodes[0], &cluster.nodes[1], third].map(|node| argument(node, "--nodes-listen"));
    wait_for_addresses(&cluster.nodes[0], &addresses).await;
    wait_until_ready(third).await;
}

#[tokio::test]
async fn an_outdated_copy_serves_nobody_and_the_original_returns_beside_it() {
    let mut cluster = three_nodes_with_a_session().await;
    let handle = namespace_on(&cluster.nodes[2]).await.handle;
    cluster.nodes[2].terminate().await;
    let mut outdated = snapshot(&cluster, 2).await;
    cluster.nodes[2].restart();
    wait_until_settled(&cluster).await;
    create(&namespace_on(&cluster.nodes[2]).await, 1).await;
    cluster.nodes[2].kill();

    // The copy takes the address of the original, which will return at that of the copy.
    let [former, new] = [&cluster.nodes[2], &outdated].map(|node| argument(node, "--nodes-listen"));
    set(&mut outdated, "--nodes-listen", &former);
    set(&mut cluster.nodes[2], "--nodes-listen", &new);
    outdated.restart();
    wait_until_outdated(&outdated).await;
    wait_for_warning(&cluster.nodes[0], "no connection to node 3: it runs on an outdated copy").await;
    let call = Call::default();
    let stale = outdated.client().await.attach(handle);
    let error = stale.lookup(&LookupQuery::of(keys_of(0)), &call).await.unwrap_err().to_string();
    assert!(error.contains(OUTDATED), "{error}");
    // Its view of the cluster would be a lost majority, and the advice a recovery.
    let error = outdated.client().await.admin().cluster(&call).await.unwrap_err().to_string();
    assert!(error.contains(OUTDATED), "{error}");

    // This is how the SDKs of all releases ping a server.
    let mut pinging = raw::Raw::connect(&outdated).await;
    let mut ping = tonic::Request::new(raw::hello(pinging.instance));
    let instance = format!("{:032x}", u128::from_be_bytes(pinging.instance.0));
    ping.metadata_mut().insert("kvkeep-instance", instance.parse().unwrap());
    let refusal = pinging.blocks.hello(ping).await.unwrap_err();
    assert_eq!(raw::detail(&refusal).kind, "unavailable");
    let both = format!("{},{}", outdated.endpoint(), cluster.nodes[0].endpoint());
    let engine = outdated.client_with(|config| config.endpoint = both).await;
    eventually("the engine moves on", async || engine.attach(handle).sessions().get(&id(1), &call).await).await;
    wait_for_session(&cluster.nodes[0], 1).await;
    check(&engine.attach(handle), 1).await;

    cluster.nodes[2].restart();
    wait_for_third(&cluster, &cluster.nodes[2]).await;
    check(&namespace_on(&cluster.nodes[2]).await, 1).await;
    wait_until_outdated(&outdated).await;
}

/// The second node lacks a session, which the copy has forgotten. Together they would elect a leader that loses it.
#[tokio::test]
async fn an_outdated_copy_has_no_vote_after_an_outage_of_all_nodes() {
    let mut cluster = three_nodes_with_a_session().await;
    cluster.nodes[2].terminate().await;
    let mut outdated = snapshot(&cluster, 2).await;
    cluster.nodes[2].restart();
    wait_until_settled(&cluster).await;
    let handle = namespace_on(&cluster.nodes[1]).await.handle;
    let start = marks(&cluster.nodes[2])["own"][2].clone();
    eventually("the second node has stored the start", async || marks(&cluster.nodes[1])["known"][1][1][2] == start)
        .await;
    cluster.nodes[1].terminate().await;
    create(&namespace_on(&cluster.nodes[0]).await, 1).await;
    cluster.nodes[0].kill();
    cluster.nodes[2].kill();

    cluster.nodes[1].restart();
    outdated.restart();
    wait_until_outdated(&outdated).await;
    let second = cluster.nodes[1].client().await.attach(handle);
    let error = second.sessions().get(&id(1), &Call::default()).await.unwrap_err();
    assert!(error.is_retryable() || error.is_unreachable(), "{error}");
    cluster.nodes[0].restart();
    cluster.nodes[2].restart();
    wait_until_settled(&cluster).await;
    check(&namespace_on(&cluster.nodes[1]).await, 1).await;
}

#[tokio::test]
async fn a_snapshot_of_a_running_node_is_outdated_by_the_changes_that_follow() {
    let mut cluster = three_nodes_with_a_session().await;
    let mut outdated = snapshot(&cluster, 2).await;
    let third = namespace_on(&cluster.nodes[2]).await;
    // The log of the snapshot can be ahead of its mark by the entries of the first session.
    for n in 1..4 {
        let before = marks(&cluster.nodes[2])["own"].clone();
        create(&third, n).await;
        eventually("the node has recorded its progress", async || marks(&cluster.nodes[2])["own"] != before).await;
    }
    cluster.wait_until_serving(3).await;
    cluster.nodes[2].kill();
    outdated.restart();
    wait_until_outdated(&outdated).await;
    cluster.nodes[2].restart();
    wait_for_third(&cluster, &cluster.nodes[2]).await;
}

#[tokio::test]
async fn of_two_copies_that_start_together_one_becomes_the_member() {
    let mut cluster = three_nodes_with_a_session().await;
    cluster.nodes[2].terminate().await;
    let mut copies = [snapshot(&cluster, 2).await, snapshot(&cluster, 2).await];
    std::thread::scope(|scope| {
        for copy in &mut copies {
            scope.spawn(|| copy.restart());
        }
    });
    let member = eventually("one copy is ready", async || match is_ready(&copies[0]).await {
        true => Some(0),
        false => is_ready(&copies[1]).await.then_some(1),
    })
    .await;
    wait_until_outdated(&copies[1 - member]).await;
    wait_for_third(&cluster, &copies[member]).await;
    create(&namespace_on(&copies[member]).await, 1).await;
}

/// The others still have idle connections to the frozen process.
#[tokio::test]
async fn a_frozen_node_whose_volume_has_moved_is_no_member_when_it_continues() {
    let cluster = three_nodes_with_a_session().await;
    let frozen = &cluster.nodes[2];
    frozen.pause();
    let mut successor = cluster.next_node();
    copy(&frozen.data_dir(), &successor.data_dir());
    successor.restart();
    wait_for_third(&cluster, &successor).await;
    create(&namespace_on(&successor).await, 1).await;
    check(&namespace_on(&cluster.nodes[0]).await, 1).await;
    frozen.resume();
    wait_for_warning(frozen, OUTDATED).await;
    assert!(!is_ready(frozen).await);
    wait_for_third(&cluster, &successor).await;
}

#[tokio::test]
async fn all_nodes_return_from_snapshots_that_were_taken_one_after_the_other() {
    let mut cluster = three_nodes_with_a_session().await;
    let first = namespace_on(&cluster.nodes[0]).await;
    let mut restored = vec![snapshot(&cluster, 0).await];
    let before = marks(&cluster.nodes[0])["own"].clone();
    create(&first, 1).await;
    eventually("the node has recorded its progress", async || marks(&cluster.nodes[0])["own"] != before).await;
    wait_until_settled(&cluster).await;
    for node in [1, 2] {
        restored.push(snapshot(&cluster, node).await);
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    for (node, former) in restored.iter_mut().zip(&cluster.nodes) {
        for flag in ["--nodes-listen", "--node-name"] {
            set(node, flag, &argument(former, flag));
        }
        node.restart();
    }
    cluster.nodes = restored;
    wait_until_settled(&cluster).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    for n in 0..2 {
        check(&first, n).await;
    }
}

#[tokio::test]
async fn a_cluster_can_be_recovered_from_an_outdated_copy() {
    let mut cluster = three_nodes_with_a_session().await;
    cluster.nodes[2].terminate().await;
    let mut outdated = snapshot(&cluster, 2).await;
    cluster.nodes[2].restart();
    wait_until_settled(&cluster).await;
    cluster.nodes[2].kill();
    outdated.restart();
    wait_until_outdated(&outdated).await;
    outdated.terminate().await;
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    let (status, log) = outdated.second(&["recover", "--yes"]);
    assert!(status.success(), "{log}");
    outdated.restart();
    cluster.nodes[2] = outdated;
    for node in [0, 1] {
        cluster.rejoin(node, 2);
        cluster.nodes[node].restart();
    }
    cluster.wait_for_voters(&[1, 2, 3]).await;
    wait_for_session(&cluster.nodes[2], 0).await;
}
