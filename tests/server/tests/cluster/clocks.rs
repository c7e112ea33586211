//! One node's wrong clock deletes no session, whichever node leads, and the status names that node.

use std::time::{Duration, SystemTime};

use kvkeep_client::{Call, Put};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{found, put_of};
use kvkeep_tests::clocks::{DAY, let_sessions_expire, open_for, set_clock, time_left, wait_for_clock_warnings};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Node, Options, payload};
use kvkeep_waiting::eventually;

use super::durable::{BYTES, namespace_on};

fn add_with_clock(cluster: &mut Cluster, days: i64) {
    let mut node = cluster.next_node();
    set_clock(&mut node, days);
    node.restart();
    cluster.nodes.push(node);
}

async fn leader(node: &Node) -> usize {
    let client = node.client().await;
    eventually("the sessions have a leader", async || {
        let nodes = client.admin().nodes(&Call::default()).await.unwrap();
        nodes.iter().position(|node| node.leads).ok_or(nodes)
    })
    .await
}

/// Restarts leaders until this node leads.
async fn let_lead(cluster: &mut Cluster, wanted: usize) {
    for _ in 0..100 {
        let at = leader(&cluster.nodes[wanted]).await;
        if at == wanted {
            return;
        }
        cluster.nodes[at].terminate().await;
        cluster.nodes[at].restart();
        cluster.wait_until_serving(3).await;
    }
    panic!("node {} does not become the leader", wanted + 1);
}

/// Checks that sessions expire, that those for a week do not, and that new ones get the right time.
async fn check_sessions(node: &Node, new: &str) {
    let ns = namespace_on(node).await;
    open_for(&ns, new, 7 * DAY).await;
    let_sessions_expire(&ns).await;
    for id in ["week", new] {
        let left = time_left(&ns, id).await;
        assert!(left.is_some_and(|left| left > 6 * DAY), "{id} has {left:?} left");
    }
    let read = async || ns.sessions().get(new, &Call::default()).await;
    let created = Duration::from_millis(eventually("the session is read", read).await.created_unix_ms);
    assert!(created.abs_diff(SystemTime::UNIX_EPOCH.elapsed().unwrap()) < DAY, "{new} has the time {created:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_wrong_clock_stamps_and_expires_by_the_other_voters() {
    let mut cluster = Cluster::start(2, Options::default());
    open_for(&namespace_on(&cluster.nodes[0]).await, "week", 7 * DAY).await;
    add_with_clock(&mut cluster, 30);
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let_lead(&mut cluster, 2).await;
    check_sessions(&cluster.nodes[2], "ahead").await;
    let named = "the clock of node 3 (node-3) is 30 days ahead";
    for node in &cluster.nodes {
        wait_for_clock_warnings(node, &[named]).await;
    }
    let first = cluster.nodes[0].client().await;
    let warnings = first.admin().cluster(&Call::default()).await.unwrap().warnings;
    assert!(warnings.iter().any(|warning| warning.problem.contains(named)), "{warnings:?}");
    for (node, days) in cluster.nodes.iter().zip([0, 0, 30]) {
        let counters = node.client().await.stats(&Call::default()).await.unwrap().counters;
        assert_eq!((counters["kvkeep_clock_error_seconds"] + 43_200) / 86_400, days);
    }

    set_clock(&mut cluster.nodes[2], -30);
    wait_for_clock_warnings(&cluster.nodes[0], &["node 3 (node-3) is 30 days behind"]).await;
    check_sessions(&cluster.nodes[2], "behind").await;
    set_clock(&mut cluster.nodes[2], 0);
    wait_for_clock_warnings(&cluster.nodes[0], &[]).await;
    check_sessions(&cluster.nodes[2], "corrected").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_is_away_leaves_the_decision_to_the_earlier_of_two_clocks() {
    let mut cluster = Cluster::start(2, Options::default());
    add_with_clock(&mut cluster, 30);
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.nodes[0].terminate().await;
    open_for(&namespace_on(&cluster.nodes[2]).await, "week", 7 * DAY).await;
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    // The first node lacks the last change, so the third one wins, and has heard nobody else since its start.
    cluster.nodes[2].restart();
    cluster.nodes[0].restart();
    check_sessions(&cluster.nodes[2], "new").await;
    wait_for_clock_warnings(
        &cluster.nodes[0],
        &["node 1 (node-1) is 30 days behind", "node 3 (node-3) is 30 days ahead"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sessions_of_a_founder_with_a_wrong_clock_keep_their_time_to_live_when_it_is_outvoted() {
    for days in [30, -30] {
        let mut cluster = Cluster::start(0, Options::default());
        add_with_clock(&mut cluster, days);
        let ns = namespace_on(&cluster.nodes[0]).await;
        open_for(&ns, "week", 7 * DAY).await;
        cluster.add();
        cluster.add();
        cluster.wait_for_voters(&[1, 2, 3]).await;
        wait_for_clock_warnings(&cluster.nodes[0], &["the clock of node 1 (node-1) is 30 days"]).await;
        let_sessions_expire(&ns).await;
        let left = time_left(&ns, "week").await;
        assert!(left.is_some_and(|left| left > 6 * DAY), "{days}: {left:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_wrong_clock_keeps_its_blocks_when_it_starts_before_the_others() {
    let mut cluster = Cluster::start(2, Options::default());
    add_with_clock(&mut cluster, 30);
    cluster.wait_for_voters(&[1, 2, 3]).await;
    wait_for_clock_warnings(&cluster.nodes[2], &["node 3 (node-3) is 30 days ahead"]).await;
    let keys = payload::prefix(1, 2);
    let put = Put { ttl: Some(7 * DAY), ..put_of(&keys, BYTES, Durability::Durable) };
    namespace_on(&cluster.nodes[2]).await.put(&put, &Call::default()).await.unwrap();
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().rev().for_each(Node::restart);
    cluster.wait_until_serving(3).await;
    let ns = namespace_on(&cluster.nodes[2]).await;
    let_sessions_expire(&ns).await;
    assert_eq!(found(&ns, &keys, BYTES).await, keys.len());
}
