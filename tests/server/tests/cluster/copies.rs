//! An acknowledged append has `cluster.copies` copies of the whole session, far apart, whichever node is late, full or lost.

use kvkeep_client::sessions::{Append, Appended, OpenSession};
use kvkeep_client::{Call, ErrorKind, LookupQuery, Namespace, PartOutcome};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{found, put_of, store};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Node, Options, payload};
use kvkeep_waiting::eventually;

use super::durable::{BLOCKS, BYTES, check, create, id, keys_of, namespace_on, wait_for_replicas};

fn small() -> Options {
    Options { nvme_bytes: 64 << 20, nvme: "codec = \"raw\"".into(), ..Options::default() }
}

/// Fills the NVMe tier of a node with durable blocks, until not even token ids fit. Returns their namespace.
async fn fill(node: &Node) -> Namespace {
    let client = node.client().await;
    let mut number = 1 << 40;
    let layout = kvkeep_tests::layouts::any_size(1 << 20);
    let ns = client.register_namespace("ballast", &layout, "weights-1").await.unwrap();
    for bytes in [1 << 20, 32 << 10, 1 << 10] {
        loop {
            number += 1;
            let put = ns.put(&put_of(&payload::prefix(number, 1), bytes, Durability::Durable), &Call::default()).await;
            if !matches!(put.as_deref(), Ok([PartOutcome::Stored { .. }])) {
                break;
            }
        }
    }
    ns
}

/// Puts blocks, and appends them to session 0 after `from_block` others.
async fn append(ns: &Namespace, from_block: usize, number: u64) -> kvkeep_client::Result<Appended> {
    let keys = payload::prefix(number, 4);
    let call = Call::default();
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    ns.sessions().open(&id(0), &open, &call).await.unwrap();
    ns.put(&put_of(&keys, BYTES, Durability::Cached), &call).await.unwrap();
    ns.sessions().append(&id(0), &Append { from_block: from_block as u64, keys, ..Append::default() }, &call).await
}

async fn replicas(ns: &Namespace, n: usize) -> Vec<u64> {
    let mut replicas = ns.sessions().get(&id(n), &Call::default()).await.unwrap().replicas;
    replicas.sort_unstable();
    replicas
}

#[tokio::test]
async fn a_node_that_was_late_for_a_lookup_gets_its_copy() {
    let options = Options { cluster: "lookup_timeout_ms = 50".into(), ..Options::default() };
    let cluster = Cluster::start(2, options);
    cluster.wait_for_voters(&[1, 2]).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    let second = namespace_on(&cluster.nodes[1]).await;
    let query = LookupQuery { keys: payload::prefix(100, 2), ..LookupQuery::default() };
    store(&second, &query.keys, BYTES, Durability::Cached).await;
    let prefix = async || first.lookup(&query, &Call::default()).await.unwrap().prefix_blocks;
    for n in 0..5 {
        eventually("the prefix is found on the other node", async || prefix().await > 0).await;
        cluster.nodes[1].pause();
        assert_eq!(prefix().await, 0);
        cluster.nodes[1].resume();
        assert_eq!(create(&first, n).await, 2, "round {n}");
    }
}

#[tokio::test]
async fn the_node_that_replaces_a_lost_replica_has_the_whole_session_before_the_acknowledgement() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    create(&first, 0).await;
    let lost = replicas(&first, 0).await[1] as usize - 1;
    let spare = namespace_on(&cluster.nodes[3 - lost]).await;
    cluster.nodes[lost].kill();
    assert_eq!(append(&first, BLOCKS, 100).await.unwrap().copies, 2);
    cluster.nodes[0].kill();
    assert_eq!(found(&spare, &keys_of(0), BYTES).await, BLOCKS);
    assert_eq!(found(&spare, &payload::prefix(100, 4), BYTES).await, 4);
}

#[tokio::test]
async fn an_append_without_a_second_copy_fails_and_can_be_repeated() {
    let mut cluster = Cluster::start(2, small());
    cluster.wait_for_voters(&[1, 2]).await;
    let ballast = fill(&cluster.nodes[1]).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    let error = append(&first, 0, 100).await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Refused(kvkeep_core::ErrorKind::Full)
            && error.to_string().contains("nothing was appended"),
        "{error}"
    );
    assert_eq!(first.sessions().get(&id(0), &Call::default()).await.unwrap().blocks, 0);

    cluster.nodes[0].options_mut().cluster.push_str("accept_fewer_copies = true");
    cluster.nodes[0].terminate().await;
    cluster.nodes[0].restart();
    let first = namespace_on(&cluster.nodes[0]).await;
    let appended = append(&first, 0, 100).await.unwrap();
    assert_eq!((appended.copies, appended.wanted_copies), (1, 2));

    let second = namespace_on(&cluster.nodes[1]).await;
    let keys: Vec<_> = (1..=8).flat_map(|n| payload::prefix((1 << 40) + n, 1)).collect();
    ballast.remove(&keys, &Call::default()).await.unwrap();
    let repeated = append(&second, 0, 100).await.unwrap();
    assert_eq!((repeated.repeated, repeated.copies), (true, 2));
}

#[tokio::test]
async fn a_full_node_stores_blocks_and_token_ids_on_the_others() {
    let mut cluster = Cluster::start(3, small());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    fill(&cluster.nodes[0]).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    let second = namespace_on(&cluster.nodes[1]).await;
    assert_eq!(create(&first, 0).await, 2);
    assert_eq!(replicas(&first, 0).await, [2, 3]);
    cluster.nodes[0].kill();
    cluster.nodes[2].kill();
    cluster.nodes[2].restart();
    check(&second, 0).await;
}

#[tokio::test]
async fn a_session_moves_on_when_all_of_its_nodes_are_full() {
    let cluster = Cluster::start(2, Options { cluster: "copies = 1".into(), ..small() });
    cluster.wait_for_voters(&[1, 2]).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    create(&first, 0).await;
    fill(&cluster.nodes[0]).await;
    assert_eq!(append(&first, BLOCKS, 100).await.unwrap().copies, 1);
    assert_eq!(replicas(&first, 0).await, [2]);
}

#[tokio::test]
async fn an_append_changes_nothing_while_all_copies_of_its_session_are_away() {
    let mut cluster = Cluster::start(3, Options { cluster: "copies = 1".into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2, 3]).await;
    create(&namespace_on(&cluster.nodes[2]).await, 0).await;
    cluster.nodes[2].kill();
    let first = namespace_on(&cluster.nodes[0]).await;
    let error = append(&first, BLOCKS, 100).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("nothing was appended"), "{error}");
    let session = first.sessions().get(&id(0), &Call::default()).await.unwrap();
    assert_eq!((session.blocks, session.replicas), (BLOCKS as u64, vec![3]));
}

#[tokio::test]
async fn a_block_that_was_removed_a_moment_ago_does_not_count_as_a_copy() {
    let cluster = Cluster::start(2, Options::default());
    cluster.wait_for_voters(&[1, 2]).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    create(&first, 0).await;
    first.remove(&keys_of(0)[..1], &Call::default()).await.unwrap();
    assert!(append(&first, BLOCKS, 100).await.is_err());
    store(&first, &keys_of(0)[..1], BYTES, Durability::Cached).await;
    assert_eq!(append(&first, BLOCKS, 100).await.unwrap().copies, 2, "an engine has computed the block again");
}

#[tokio::test]
async fn a_drained_node_takes_the_second_copy_if_no_other_one_can() {
    let cluster = Cluster::start(2, Options::default());
    cluster.wait_for_voters(&[1, 2]).await;
    cluster.nodes[0].client().await.admin().drain_node(2, false, &Call::default()).await.unwrap();
    assert_eq!(create(&namespace_on(&cluster.nodes[0]).await, 0).await, 2);
}

#[tokio::test]
async fn a_node_without_a_disk_stores_its_sessions_on_the_only_one_that_has() {
    let mut cluster = Cluster::start(1, Options::default());
    let mut diskless = cluster.next_node();
    diskless.options_mut().arguments.push("--no-nvme".into());
    diskless.restart();
    cluster.nodes.push(diskless);
    cluster.wait_for_voters(&[1, 2]).await;
    cluster.wait_until_serving(2).await;
    assert_eq!(create(&namespace_on(&cluster.nodes[1]).await, 0).await, 1);
    let first = namespace_on(&cluster.nodes[0]).await;
    assert_eq!((create(&first, 1).await, replicas(&first, 0).await), (1, vec![1]));
    check(&first, 0).await;
}

#[tokio::test]
async fn copies_go_to_different_hosts_and_move_to_a_new_zone() {
    let mut cluster = Cluster::start(0, Options::default());
    let add = |cluster: &mut Cluster, location: &str| {
        let mut node = cluster.next_node();
        node.options_mut().cluster.push_str(location);
        node.restart();
        cluster.nodes.push(node);
    };
    for host in ["a", "a", "b"] {
        add(&mut cluster, &format!("host = \"{host}\""));
    }
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.wait_until_serving(3).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    for n in 0..8 {
        create(&first, n).await;
        assert_eq!(replicas(&first, n).await, [1, 3], "{}", id(n));
    }
    add(&mut cluster, "zone = \"west\"");
    wait_for_replicas(&first, 8, &[1, 4]).await;
}
