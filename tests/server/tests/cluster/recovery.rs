//! A cluster that has lost most of its voting nodes continues from one that is left (`kvkeepd recover`).

use std::time::Duration;

use kvkeep_client::Call;
use kvkeep_tests::blocks::found;
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Node, Options};

use crate::durable::{BLOCKS, BYTES, check, create, id, keys_of, namespace_on, wait_for_replicas};
use crate::strangers::copy;

const SESSIONS: usize = 8;

/// Runs `kvkeepd recover` on a stopped node: first without `--yes`, which changes nothing.
fn recover(node: &Node) {
    let (status, log) = node.second(&["recover"]);
    assert!(status.success() && log.contains("Nothing was changed"), "{log}");
    let (status, log) = node.second(&["recover", "--yes"]);
    assert!(status.success(), "{log}");
    let (status, log) = node.second(&["recover", "--yes"]);
    assert!(!status.success() && log.contains("nothing to recover"), "{log}");
}

/// Two of three nodes are lost with their disks. The third one has all sessions, and new nodes get copies of them.
#[tokio::test]
async fn a_cluster_continues_from_the_last_of_three_nodes() {
    let mut cluster = Cluster::start(3, Options { cluster: "copies = 3".into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    for n in 0..SESSIONS {
        assert_eq!(create(&first, n).await, 3, "{}", id(n));
    }
    cluster.nodes.drain(..2).for_each(drop);
    let (status, log) = cluster.nodes[0].second(&["recover", "--yes"]);
    assert!(!status.success() && log.contains("another kvkeepd has this data folder open"), "{log}");
    cluster.nodes[0].kill();
    recover(&cluster.nodes[0]);
    cluster.nodes[0].restart();
    let last = namespace_on(&cluster.nodes[0]).await;
    for n in 0..SESSIONS {
        check(&last, n).await;
    }
    let client = cluster.nodes[0].client().await;
    for lost in [1, 2] {
        client.admin().remove_node(lost, &Call::default()).await.unwrap();
    }
    cluster.add();
    cluster.add();
    cluster.wait_for_voters(&[3, 4, 5]).await;
    wait_for_replicas(&last, SESSIONS, &[3, 4, 5]).await;
    create(&namespace_on(&cluster.nodes[2]).await, SESSIONS).await;
}

/// Two of four nodes are left. The second one has the only copies of some sessions, and returns with them. A session that was
/// deleted in the meantime does not return.
#[tokio::test]
async fn the_other_nodes_return_to_a_recovered_cluster_with_their_blocks() {
    let mut cluster = Cluster::start(3, Options { cluster: "copies = 3".into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.add();
    let fourth = namespace_on(&cluster.nodes[3]).await;
    for n in 0..SESSIONS {
        assert_eq!(create(&fourth, n).await, 3, "{}", id(n));
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    let mut former = cluster.nodes.remove(0);
    drop(cluster.nodes.remove(0));
    recover(&cluster.nodes[0]);
    cluster.nodes[0].restart();
    let third = namespace_on(&cluster.nodes[0]).await;
    let call = Call::default();
    assert!(third.sessions().delete(&id(0), &call).await.unwrap());

    // A node of the former cluster is refused, and has no majority.
    former.restart();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let client = cluster.nodes[0].client().await;
    assert_eq!(client.admin().nodes(&call).await.unwrap()[0].state, "unreachable");
    let status = former.client().await.admin().status(&call).await.unwrap();
    assert!(status.warnings.iter().any(|warning| warning.contains("--rejoin")), "{:?}", status.warnings);
    drop(former);

    let copied = async |node: &Node| {
        let stats = node.client().await.stats(&Call::default()).await.unwrap();
        stats.counters["kvkeep_repaired_bytes_total"]
    };
    // The flag can stay on the command line.
    for _ in 0..2 {
        cluster.rejoin(1, 0);
        cluster.nodes[1].restart();
        cluster.wait_for_voters(&[3, 4]).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(copied(&cluster.nodes[1]).await, 0, "the fourth node had all blocks");
        cluster.nodes[1].terminate().await;
    }
    cluster.nodes[1].restart();
    for lost in [1, 2] {
        client.admin().remove_node(lost, &call).await.unwrap();
    }
    let fourth = namespace_on(&cluster.nodes[1]).await;
    for n in 1..SESSIONS {
        check(&fourth, n).await;
        assert_eq!(found(&third, &keys_of(n), BYTES).await, BLOCKS, "{}", id(n));
    }
    assert!(fourth.sessions().get(&id(0), &call).await.is_err());
    assert_eq!(copied(&cluster.nodes[1]).await, 0, "the fourth node had all blocks");
}

/// The recovered node has not received the last changes. So it has never heard of the fourth node, and gives its number to a new
/// one.
#[tokio::test]
async fn a_node_whose_number_was_given_away_cannot_return() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.nodes[2].terminate().await;
    let (log, older) = (cluster.nodes[2].data_dir().join("raft"), cluster.nodes[2].beside("older-raft"));
    copy(&log, &older);
    cluster.nodes[2].restart();
    cluster.add();
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.drain(..2).for_each(drop);
    std::fs::remove_dir_all(&log).unwrap();
    copy(&older, &log);
    recover(&cluster.nodes[0]);
    cluster.nodes[0].restart();
    cluster.add();
    cluster.rejoin(1, 0);
    let why = cluster.nodes[1].try_restart().unwrap_err();
    assert!(why.contains("does not belong to a node of this cluster"), "{why}");
    let nodes = cluster.nodes[0].client().await.admin().nodes(&Call::default()).await.unwrap();
    assert_eq!(nodes.last().map(|node| (node.node, &node.name[..])), Some((4, "node-3")), "{nodes:?}");
}
