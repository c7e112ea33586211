//! Durable sessions are stored on two nodes. They survive lost disks, and the cluster restores lost copies.

use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::sessions::{Append, OpenSession, Restore};
use kvkeep_client::{Call, Namespace};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{found, namespace, store};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Node, Options, drives, layouts, payload};
use kvkeep_waiting::{eventually, patience};

pub(super) const BYTES: usize = 20_000;
const SESSIONS: usize = 12;
pub(super) const BLOCKS: usize = 8;

fn options() -> Options {
    Options { cluster: "replace_after_ms = 3000".into(), ..Options::default() }
}

pub(super) async fn namespace_on(node: &Node) -> Namespace {
    namespace(&node.client().await, &layouts::plain(BYTES as u64)).await
}

pub(super) fn id(n: usize) -> String {
    format!("session-{n}")
}

pub(super) fn keys_of(n: usize) -> Vec<Bytes> {
    payload::prefix(n as u64, BLOCKS as u64)
}

/// Opens session `n` and appends blocks with token ids. Returns the number of copies.
pub(super) async fn create(ns: &Namespace, n: usize) -> u32 {
    let (keys, call) = (keys_of(n), Call::default());
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    ns.sessions().open(&id(n), &open, &call).await.unwrap();
    store(ns, &keys, BYTES, Durability::Cached).await;
    let token_ids = (0..BLOCKS as u32 * 16).map(|token| token + n as u32).collect();
    let appended = ns.sessions().append(&id(n), &Append { keys, token_ids, ..Append::default() }, &call).await.unwrap();
    assert_eq!(appended.blocks, BLOCKS as u64);
    appended.copies
}

/// Checks all bytes and token ids of a session.
pub(super) async fn check(ns: &Namespace, n: usize) {
    let tokens = ns.sessions().tokens_all(&id(n), &Call::default()).await.unwrap();
    assert_eq!(tokens.ids, (0..BLOCKS as u32 * 16).map(|token| token + n as u32).collect::<Vec<_>>(), "{}", id(n));
    assert_eq!(found(ns, &keys_of(n), BYTES).await, BLOCKS, "{}", id(n));
}

/// Waits until all sessions are complete on these two nodes.
pub(super) async fn wait_for_replicas(ns: &Namespace, sessions: usize, nodes: &[u64]) {
    for n in 0..sessions {
        eventually(&format!("{} is on the nodes {nodes:?}", id(n)), async || {
            let mut replicas = ns.sessions().get(&id(n), &Call::default()).await.unwrap().replicas;
            replicas.sort_unstable();
            if replicas == nodes { Ok(()) } else { Err(replicas) }
        })
        .await;
    }
}

/// First one node is lost with its disk. When the cluster has replaced its copies, another one is lost. The last node has
/// everything.
#[tokio::test]
async fn durable_sessions_survive_two_lost_disks_one_after_the_other() {
    let mut cluster = Cluster::start(3, options());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    for n in 0..SESSIONS {
        assert_eq!(create(&namespace_on(&cluster.nodes[n % 3]).await, n).await, 2, "{}", id(n));
    }
    drop(cluster.nodes.remove(0));
    let second = namespace_on(&cluster.nodes[0]).await;
    for n in 0..SESSIONS {
        check(&second, n).await;
    }
    wait_for_replicas(&second, SESSIONS, &[2, 3]).await;
    cluster.nodes[0].client().await.admin().remove_node(1, &Call::default()).await.unwrap();
    cluster.wait_for_voters(&[2, 3]).await;
    // The third node does not have a majority any more, so it serves only what it has: cached reads need none.
    let third = namespace_on(&cluster.nodes[1]).await;
    drop(cluster.nodes.remove(0));
    for n in 0..SESSIONS {
        assert_eq!(found(&third, &keys_of(n), BYTES).await, BLOCKS, "{}", id(n));
    }
}

#[tokio::test]
async fn a_running_node_that_loses_a_drive_copies_its_sessions_to_the_other_drives() {
    let mut cluster = Cluster::start(2, Options::default());
    cluster.wait_for_voters(&[1, 2]).await;
    cluster.nodes[1].terminate().await;
    drives::use_drives(&mut cluster.nodes[1], &[0, 1, 2]);
    cluster.nodes[1].restart();
    cluster.wait_until_serving(2).await;
    for n in 0..SESSIONS {
        assert_eq!(create(&namespace_on(&cluster.nodes[0]).await, n).await, 2);
    }
    let node = &mut cluster.nodes[1];
    node.terminate().await;
    node.restart();
    drives::lose(node, 1);
    let ns = namespace_on(node).await;
    // Only a read shows that a drive is lost.
    for n in 0..SESSIONS {
        found(&ns, &keys_of(n), BYTES).await;
    }
    let (client, call) = (node.client().await, Call::default());
    eventually("the sessions are repaired", async || {
        client.stats(&call).await.unwrap().counters["kvkeep_repaired_bytes_total"] > 0
            && client.admin().node(2, &call).await.unwrap().incomplete_sessions == 0
    })
    .await;
    wait_for_replicas(&ns, SESSIONS, &[1, 2]).await;
    cluster.nodes[0].kill();
    for n in 0..SESSIONS {
        assert_eq!(found(&ns, &keys_of(n), BYTES).await, BLOCKS, "{}", id(n));
    }
}

/// A node that was away has missed appends. It copies them after its return, and removes the blocks of deleted sessions.
#[tokio::test]
async fn a_returning_node_takes_what_it_missed() {
    let mut cluster = Cluster::start(2, Options::default());
    cluster.add();
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    assert_eq!(create(&first, 0).await, 2);
    let replicas = first.sessions().get(&id(0), &Call::default()).await.unwrap().replicas;
    let other = replicas.iter().copied().find(|node| *node != 1).unwrap() as usize - 1;
    cluster.nodes[other].kill();
    // The append still gets two copies, on the third node.
    let more = payload::prefix(100, 4);
    store(&first, &more, BYTES, Durability::Cached).await;
    let append = Append { from_block: BLOCKS as u64, keys: more.clone(), ..Append::default() };
    let call = Call::default().within(patience());
    let appended = first.sessions().append(&id(0), &append, &call).await.unwrap();
    assert_eq!(appended.blocks, BLOCKS as u64 + 4);
    cluster.nodes[other].restart();
    wait_for_replicas(&first, 1, &replicas).await;
    // The other two nodes are lost. The returned one has everything.
    let returned = namespace_on(&cluster.nodes[other]).await;
    (0..3).filter(|node| *node != other).for_each(|node| cluster.nodes[node].kill());
    assert_eq!(found(&returned, &keys_of(0), BYTES).await, BLOCKS);
    assert_eq!(found(&returned, &more, BYTES).await, 4);
}

/// A new node copies all sessions, while its clients get other blocks through it.
#[tokio::test]
async fn a_repair_is_not_charged_for_the_gets_of_clients() {
    let settings = "accept_fewer_copies = true\nrepair_bytes_per_s = \"1MiB\"";
    let mut cluster = Cluster::start(1, Options { cluster: settings.into(), ..Options::default() });
    let first = namespace_on(&cluster.nodes[0]).await;
    for n in 0..SESSIONS {
        assert_eq!(create(&first, n).await, 1);
    }
    let prefixes: Vec<_> = (100..2100).map(|n| payload::prefix(n, 1)).collect();
    for keys in &prefixes {
        store(&first, keys, BYTES, Durability::Cached).await;
    }
    cluster.add();
    let (second, client) = (namespace_on(&cluster.nodes[1]).await, cluster.nodes[1].client().await);
    let gets = async {
        for keys in &prefixes {
            eventually("a block is found on the other node", async || found(&second, keys, BYTES).await > 0).await;
        }
    };
    tokio::join!(gets, wait_for_replicas(&first, SESSIONS, &[1, 2]));
    let counters = client.stats(&Call::default()).await.unwrap().counters;
    let (repaired, received) = (counters["kvkeep_repaired_bytes_total"], counters["kvkeep_received_bytes_total"]);
    assert!(repaired > (SESSIONS * BLOCKS * BYTES) as u64, "all blocks and token ids count: {repaired}");
    assert_eq!(received - repaired, (prefixes.len() * BYTES) as u64);
}

/// A drained node has no session that needs it, so it can be removed at once.
#[tokio::test]
async fn a_drained_node_can_be_removed_without_a_loss() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let (third, call) = (namespace_on(&cluster.nodes[2]).await, Call::default());
    for n in 0..SESSIONS {
        create(&third, n).await;
    }
    let client = cluster.nodes[0].client().await;
    eventually("the node is drained", async || client.admin().drain_node(3, false, &call).await.unwrap() == 0).await;
    assert_eq!(client.admin().nodes(&call).await.unwrap()[2].state, "draining");
    client.admin().remove_node(3, &call).await.unwrap();
    drop(cluster.nodes.remove(2));
    let first = namespace_on(&cluster.nodes[0]).await;
    for n in 0..SESSIONS {
        check(&first, n).await;
    }
}

/// The node has the first blocks, and the others are too few for an advertisement of their own.
#[tokio::test]
async fn a_node_with_the_first_blocks_of_a_session_restores_the_rest_from_its_replicas() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let second = namespace_on(&cluster.nodes[1]).await;
    store(&second, &keys_of(0)[..4], BYTES, Durability::Cached).await;
    cluster.nodes[1].terminate().await;
    assert_eq!(create(&namespace_on(&cluster.nodes[0]).await, 0).await, 2);
    cluster.nodes[1].restart();
    let second = namespace_on(&cluster.nodes[1]).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let restored = second.sessions().restore(&id(0), &Restore::default(), &Call::default()).await.unwrap();
    let restored = restored.finish().await.unwrap();
    assert_eq!(restored.usable_blocks, BLOCKS as u64, "{restored:?}");
}
