//! Neither the removal of the wrong node nor a pod in a crash loop costs a session or the majority.

use std::time::Duration;

use kvkeep_client::sessions::Append;
use kvkeep_client::{Call, Client};
use kvkeep_core::catalogue::MAX_MEMBERS;
use kvkeep_proto::v1::NodeHello;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::node_hello::{Join, Purpose};
use kvkeep_tests::cluster::{Cluster, argument};
use kvkeep_tests::{Node, Options};
use kvkeep_waiting::eventually;

use super::durable::{check, create, id, namespace_on, wait_for_replicas};
use super::strangers::{connect, wait_for_warning};

pub(super) const SESSIONS: usize = 4;

/// Returns three nodes whose sessions are on the second and the third, and a client of the first.
pub(super) async fn sessions_on_two_and_three() -> (Cluster, Client) {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.nodes[0].terminate().await;
    let second = namespace_on(&cluster.nodes[1]).await;
    for n in 0..SESSIONS {
        assert_eq!(create(&second, n).await, 2);
    }
    cluster.nodes[0].restart();
    cluster.wait_until_serving(3).await;
    let first = cluster.nodes[0].client().await;
    (cluster, first)
}

pub(super) async fn check_all(cluster: &Cluster) {
    let first = namespace_on(&cluster.nodes[0]).await;
    for n in 0..SESSIONS {
        check(&first, n).await;
    }
}

#[tokio::test]
async fn with_one_node_dead_the_server_removes_only_that_one() {
    let (mut cluster, first) = sessions_on_two_and_three().await;
    let call = Call::default();
    cluster.nodes[2].kill();
    let refusal = first.admin().remove_node(2, &call).await.unwrap_err().to_string();
    assert!(refusal.contains("was not removed"), "{refusal}");
    let cost = first.admin().node(2, &call).await.unwrap().removal.unwrap();
    assert_eq!((cost.majority, cost.last_copies, cost.absent_nodes), (true, SESSIONS as u64, vec![3]));
    first.admin().remove_node(3, &call).await.unwrap();
    check_all(&cluster).await;
}

#[tokio::test]
async fn a_node_that_started_while_another_was_dead_can_set_a_quota() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.nodes[2].kill();
    cluster.nodes[1].kill();
    cluster.nodes[1].restart();
    // This waits for a leader.
    namespace_on(&cluster.nodes[1]).await;
    let second = cluster.nodes[1].client().await;
    let call = Call::default();
    second.admin().set_quota("acme", Some(1 << 30), None, &call).await.unwrap();
    let tenants = second.admin().tenants(&call).await.unwrap();
    assert!(tenants.iter().any(|tenant| tenant.name == "acme" && tenant.dram_quota_bytes == 1 << 30));
}

#[tokio::test]
async fn of_two_removals_that_rely_on_each_other_one_is_refused() {
    let (cluster, first) = sessions_on_two_and_three().await;
    let admin = first.admin();
    let call = Call::default();
    let (second, third) = tokio::join!(admin.remove_node(2, &call), admin.remove_node(3, &call));
    assert_ne!(second.is_ok(), third.is_ok(), "{second:?}, {third:?}");
    check_all(&cluster).await;
}

#[tokio::test]
async fn a_leaving_node_never_takes_the_only_copy_of_a_session() {
    let mut cluster = Cluster::start(3, Options { cluster: "copies = 1".into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let call = Call::default();
    let third = namespace_on(&cluster.nodes[2]).await;
    cluster.nodes[2].client().await.admin().drain_node(3, false, &call).await.unwrap();
    for n in 0..SESSIONS {
        assert_eq!(create(&third, n).await, 2);
    }
    cluster.nodes[0].client().await.admin().remove_node(3, &call).await.unwrap();
    cluster.nodes[2].kill();
    check_all(&cluster).await;
}

#[tokio::test]
async fn a_node_that_was_removed_by_force_brings_the_last_copies_back() {
    let (mut cluster, first) = sessions_on_two_and_three().await;
    let call = Call::default();
    cluster.nodes[2].kill();
    for node in [2, 3] {
        first.admin().force_remove_node(node, &call).await.unwrap();
    }
    cluster.wait_for_voters(&[1]).await;
    assert_eq!(first.admin().cluster(&call).await.unwrap().unreadable_sessions, SESSIONS as u64);
    cluster.nodes[1].kill();
    cluster.nodes[1].restart();
    wait_for_warning(&cluster.nodes[1], "kvkeep node restore").await;
    first.admin().restore_node(2, &call).await.unwrap();
    cluster.wait_for_voters(&[1, 2]).await;
    wait_for_replicas(&namespace_on(&cluster.nodes[0]).await, SESSIONS, &[1, 2]).await;
    check_all(&cluster).await;
}

#[tokio::test]
async fn a_removed_node_that_was_stopped_brings_the_majority_back() {
    let (mut cluster, first) = sessions_on_two_and_three().await;
    let call = Call::default();
    cluster.nodes[2].kill();
    first.admin().force_remove_node(2, &call).await.unwrap();
    cluster.nodes[1].terminate().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.nodes[1].restart();
    first.admin().restore_node(2, &call).await.unwrap();
    cluster.wait_until_serving(2).await;
    check_all(&cluster).await;
}

#[tokio::test]
async fn a_drain_keeps_the_second_copy_that_no_other_node_can_take() {
    let cluster = Cluster::start(2, Options::default());
    cluster.wait_for_voters(&[1, 2]).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    create(&first, 0).await;
    assert_eq!(cluster.nodes[0].client().await.admin().drain_node(2, false, &Call::default()).await.unwrap(), 1);
    // The leader looks for replicas to remove every 7 s.
    tokio::time::sleep(Duration::from_secs(8)).await;
    wait_for_replicas(&first, 1, &[1, 2]).await;
}

#[tokio::test]
async fn pods_in_a_crash_loop_get_no_vote() {
    let mut cluster = Cluster::start(1, Options::default());
    cluster.nodes[0].terminate().await;
    cluster.nodes[0].restart();
    for _ in 0..3 {
        cluster.next_node().run_for(Duration::from_secs(2));
    }
    let first = cluster.nodes[0].client().await;
    let nodes = first.admin().nodes(&Call::default()).await.unwrap();
    assert!(nodes.len() > 1 && nodes.iter().all(|node| node.votes == node.is_this), "{nodes:?}");
    namespace_on(&cluster.nodes[0]).await;
}

#[tokio::test]
async fn a_session_takes_appends_although_more_of_its_replicas_have_died_than_it_has_places() {
    let mut cluster = Cluster::start(5, Options { cluster: "copies = 3".into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2, 3, 4, 5]).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    let call = Call::default().within(Duration::from_secs(30));
    create(&first, 0).await;
    let session = first.sessions().get(&id(0), &call).await.unwrap();
    session.replicas.iter().filter(|node| **node != 1).for_each(|node| cluster.nodes[*node as usize - 1].kill());
    let append =
        Append { from_block: session.blocks, from_token: session.tokens, token_ids: vec![7], ..Append::default() };
    assert_eq!(first.sessions().append(&id(0), &append, &call).await.unwrap().copies, 3);
}

/// Joins like a node that crashes right afterwards, and returns its number.
async fn ask_to_join(seed: &Node, join_number: u64) -> Result<u64, String> {
    let hello = NodeHello {
        major: 1,
        secret: std::fs::read_to_string(argument(seed, "--node-secret")).unwrap(),
        address: kvkeep_tests::node::address_to_keep(),
        purpose: Some(Purpose::Join(Join { join_number, name: format!("pod-{join_number}"), ..Join::default() })),
        ..NodeHello::default()
    };
    match connect(&argument(seed, "--nodes-listen")).await.call(Message::NodeHello(hello)).await {
        Ok(Message::NodeHelloReply(reply)) => Ok(reply.node),
        other => Err(format!("{other:?}")),
    }
}

#[tokio::test]
async fn in_a_full_cluster_a_new_node_takes_the_place_of_one_that_is_gone_and_has_no_session() {
    let mut cluster =
        Cluster::start(3, Options { cluster: "copies = 1\nreplace_after_ms = 3000".into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.add();
    create(&namespace_on(&cluster.nodes[3]).await, 0).await;
    cluster.nodes[3].kill();
    for join_number in 5..=MAX_MEMBERS as u64 {
        assert_eq!(ask_to_join(&cluster.nodes[0], join_number).await, Ok(join_number));
    }
    eventually("the node may join", async || {
        let joined = ask_to_join(&cluster.nodes[0], 100).await;
        if let Err(refusal) = &joined {
            assert!(refusal.contains("maximum number of nodes"), "{refusal}");
        }
        joined
    })
    .await;
    cluster.nodes[0].terminate().await;
    cluster.nodes[0].restart();
    let nodes = cluster.nodes[0].client().await.admin().nodes(&Call::default()).await.unwrap();
    let numbers: Vec<_> = nodes.iter().map(|node| node.node).collect();
    assert_eq!((numbers.len(), &numbers[..4], numbers.last()), (MAX_MEMBERS, &[1, 2, 3, 4][..], Some(&65)));
}
