//! Clients and votes leave a node that is dead or silent.

use std::time::Duration;

use kvkeep_client::sessions::OpenSession;
use kvkeep_client::{Call, Client, ClientConfig, ErrorKind};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{namespace, store};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::{eventually, stretched};

use super::durable::{BYTES, check, create, namespace_on};
use super::shared_cache::lookup_until;

async fn client_of(nodes: &[&Node]) -> Client {
    let endpoint = nodes.iter().map(|node| node.endpoint()).collect::<Vec<_>>().join(",");
    let last = nodes.last().unwrap();
    last.client_with(|config| (config.endpoint, config.liveness_timeout) = (endpoint, Duration::from_secs(1))).await
}

/// Waits until the calls of a client reach the node with this name.
async fn wait_for_node(client: &Client, name: &str) {
    eventually(&format!("the client reaches {name}"), async || {
        client.release(&[], &[], &Call::default()).await.is_ok() && client.hello().node == name
    })
    .await;
}

#[tokio::test]
async fn a_client_leaves_a_silent_or_dead_node_and_returns_to_the_first_one() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let client = client_of(&[&cluster.nodes[2], &cluster.nodes[1], &cluster.nodes[0]]).await;
    let ns = namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 8);
    store(&namespace_on(&cluster.nodes[0]).await, &keys, BYTES, Durability::Cached).await;
    assert_eq!(client.hello().node, "node-3");
    for is_killed in [false, true] {
        if is_killed {
            cluster.nodes[2].kill()
        } else {
            cluster.nodes[2].pause()
        }
        let patient = Call::default().within(stretched(Duration::from_secs(30)));
        client.stats(&patient).await.expect("a call that the first node does not answer continues on the second one");
        wait_for_node(&client, "node-2").await;
        lookup_until(&ns, &keys, 8).await;
        if is_killed {
            cluster.nodes[2].restart();
        } else {
            cluster.nodes[2].resume();
        }
        wait_for_node(&client, "node-3").await;
        lookup_until(&ns, &keys, 8).await;
    }
}

/// The handle of a namespace would mean another model there.
#[tokio::test]
async fn a_client_never_changes_to_another_cluster_or_to_a_single_server() {
    let mut ours = Cluster::start(1, Options::default());
    let foreign = Cluster::start(1, Options::default());
    let endpoints = [&ours.nodes[0], &foreign.nodes[0]].map(Node::endpoint);
    let client = client_of(&[&ours.nodes[0], &foreign.nodes[0]]).await;
    ours.nodes[0].kill();
    assert_eq!(client.stats(&Call::default()).await.unwrap_err().kind(), ErrorKind::Unreachable);
    // A new client cannot know which cluster is meant, but a single server belongs to none.
    let single = Node::start(Options::default());
    let list = [&*endpoints[0], &single.endpoint(), &endpoints[1]].join(",");
    let late = foreign.nodes[0].client_with(|config| config.endpoint = list).await;
    assert_eq!(late.server_epoch(), foreign.nodes[0].client().await.server_epoch());
}

/// The runtime has one thread, so the client does not notice that its node is away.
#[tokio::test]
async fn a_client_stays_with_its_cluster_when_its_node_begins_another_one_and_follows_a_reinstallation() {
    let mut cluster = Cluster::start(2, Options::default());
    let endpoint = format!("{},{}", cluster.nodes[0].endpoint(), cluster.nodes[1].endpoint());
    // The second node must know the tenant before it loses its majority.
    cluster.nodes[1].client().await;
    let patient = |config: &mut ClientConfig| {
        config.endpoint = endpoint;
        config.connect_timeout = stretched(Duration::from_secs(30));
    };
    let client = cluster.nodes[0].client_with(patient).await;
    wait_for_node(&client, "node-1").await;
    let original = client.cluster_id();
    let reinstall = |node: &mut Node| {
        node.kill();
        std::fs::remove_dir_all(node.data_dir()).unwrap();
        node.restart();
    };
    reinstall(&mut cluster.nodes[0]);
    wait_for_node(&client, "node-2").await;
    assert_eq!(client.cluster_id(), original);

    reinstall(&mut cluster.nodes[1]);
    wait_for_node(&client, "node-1").await;
    assert_ne!(client.cluster_id(), original);
}

#[tokio::test]
async fn the_vote_of_a_lost_node_moves_so_that_a_second_one_can_be_lost() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.add();
    cluster.nodes[2].kill();
    cluster.wait_for_voters(&[1, 2, 4]).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    cluster.nodes[1].kill();
    // The second node may have been the leader.
    eventually("there is a majority", async || {
        first.sessions().open("probe", &OpenSession::default(), &Call::default()).await.is_ok()
    })
    .await;
    assert_eq!(create(&first, 0).await, 2);
    check(&first, 0).await;
}
