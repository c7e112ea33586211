//! The life of a cluster: nodes join, restart and are refused.

use kvkeep_client::Call;
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{found, namespace, store};
use kvkeep_tests::cluster::{Cluster, argument};
use kvkeep_tests::{Node, Options, layouts, payload};

const BYTES: usize = 4096;

/// No node waits for another one at its start, so a stopped cluster starts in any order.
#[tokio::test]
async fn a_stopped_cluster_starts_in_every_order() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let layout = layouts::plain(BYTES as u64);
    for (n, node) in cluster.nodes.iter().enumerate() {
        let ns = namespace(&node.client().await, &layout).await;
        store(&ns, &payload::prefix(n as u64, 10), BYTES, Durability::Durable).await;
    }
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        cluster.nodes.iter_mut().for_each(Node::kill);
        for n in order {
            cluster.nodes[n].restart();
            // It serves its own blocks before the next one starts.
            let ns = namespace(&cluster.nodes[n].client().await, &layout).await;
            assert_eq!(found(&ns, &payload::prefix(n as u64, 10), BYTES).await, 10, "{order:?}");
        }
        // Changes need a majority again.
        let client = cluster.nodes[order[0]].client().await;
        client.register_namespace(&format!("{order:?}"), &layout, "weights-1").await.unwrap();
    }
}

#[tokio::test]
async fn a_node_joins_although_an_editor_has_saved_its_secret_differently() {
    let mut cluster = Cluster::start(1, Options::default());
    let mut node = cluster.next_node();
    let secret = std::fs::read_to_string(node.beside("secret")).unwrap();
    std::fs::write(node.beside("secret"), format!("\u{feff}# since May\r\n{secret}\r\n")).unwrap();
    node.restart();
    cluster.nodes.push(node);
    cluster.wait_until_serving(2).await;
}

#[tokio::test]
async fn a_node_with_another_secret_or_a_folder_of_its_own_is_refused() {
    let cluster = Cluster::start(1, Options::default());
    let mut stranger = cluster.next_node();
    std::fs::write(stranger.beside("secret"), "the secret of another cluster").unwrap();
    let why = stranger.try_restart().unwrap_err();
    assert!(why.contains("the secret is wrong"), "{why}");
    let mut alone = cluster.next_node();
    let arguments = std::mem::take(&mut alone.options_mut().arguments);
    alone.restart();
    alone.terminate().await;
    alone.options_mut().arguments = arguments;
    let why = alone.try_restart().unwrap_err();
    assert!(why.contains("has its own cluster"), "{why}");
}

/// In Kubernetes, all nodes have the same `--join`.
#[tokio::test]
async fn the_first_of_equal_nodes_begins_the_cluster_but_not_again_after_it_has_lost_its_disk() {
    let mut cluster = Cluster::start(0, Options::default());
    let mut nodes: Vec<_> = (0..3).map(|_| cluster.next_node()).collect();
    let seeds: Vec<_> = nodes.iter().map(|node| argument(node, "--nodes-listen")).collect();
    for node in &mut nodes {
        node.options_mut().arguments.extend(["--join".to_owned(), seeds.join(",")]);
    }
    std::thread::scope(|scope| {
        for node in &mut nodes {
            scope.spawn(|| node.restart());
        }
    });
    cluster.nodes = nodes;
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.nodes[0].terminate().await;
    cluster.nodes[0].restart();
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(cluster.nodes[0].data_dir()).unwrap();
    cluster.nodes[0].restart();
    let nodes = cluster.nodes[0].client().await.admin().nodes(&Call::default()).await.unwrap();
    assert_eq!(nodes.iter().map(|node| node.node).collect::<Vec<_>>(), [1, 2, 3, 4]);
}

#[tokio::test]
async fn a_removed_node_is_refused_and_the_others_continue() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.add();
    let client = cluster.nodes[0].client().await;
    let lost = cluster.nodes.remove(1);
    drop(lost);
    client.admin().remove_node(2, &Call::default()).await.unwrap();
    // The fourth node gets its vote.
    cluster.wait_for_voters(&[1, 3, 4]).await;
    let nodes = client.admin().nodes(&Call::default()).await.unwrap();
    let states: Vec<_> = nodes.iter().map(|node| (node.node, &node.state[..], node.votes)).collect();
    assert_eq!(states, [(1, "serving", true), (2, "removed", false), (3, "serving", true), (4, "serving", true)]);
    cluster.add();
    cluster.wait_until_serving(4).await;
    let nodes = client.admin().nodes(&Call::default()).await.unwrap();
    assert_eq!(nodes.last().map(|node| node.node), Some(5), "a number is never used again");
}

/// The second node must vote for its own removal.
#[tokio::test]
async fn a_cluster_can_shrink_to_one_node() {
    let mut cluster = Cluster::start(2, Options::default());
    cluster.wait_for_voters(&[1, 2]).await;
    let client = cluster.nodes[0].client().await;
    client.admin().remove_node(2, &Call::default()).await.unwrap();
    cluster.wait_for_voters(&[1]).await;
    drop(cluster.nodes.remove(1));
    client.register_namespace("alone", &layouts::plain(BYTES as u64), "weights-1").await.unwrap();
}
