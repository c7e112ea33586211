//! Nodes with the wrong data folder, and clients that behave like nodes. They must not harm the others.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use kvkeep_client::{Call, LookupQuery};
use kvkeep_core::{Durability, InstanceId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_tests::blocks::{found, namespace, store};
use kvkeep_tests::cluster::{Cluster, argument};
use kvkeep_tests::{Node, Options, certificate, layouts, payload, raw, skipped};
use kvkeep_waiting::{eventually, patience};
use kvkeep_wire::calls::CallConnection;
use kvkeep_wire::reader::FrameReader;
use kvkeep_wire::stream;

use crate::durable::{BLOCKS, BYTES, check, create, id, keys_of, namespace_on, wait_for_replicas};

pub(super) fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(copied.success());
}

/// Waits until a node warns of this.
pub(super) async fn wait_for_warning(node: &Node, text: &str) {
    let client = node.client().await;
    eventually(&format!("the node warns of {text:?}"), async || {
        let warnings = client.admin().status(&Call::default()).await.unwrap().warnings;
        if warnings.iter().any(|warning| warning.contains(text)) { Ok(()) } else { Err(warnings) }
    })
    .await;
}

/// A second process with the data folder of a node would have its votes, too.
#[tokio::test]
async fn a_copy_of_a_node_is_refused_while_the_original_runs() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.nodes[1].terminate().await;
    let mut clone = cluster.next_node();
    copy(&cluster.nodes[1].data_dir(), &clone.data_dir());
    cluster.nodes[1].restart();
    cluster.wait_until_serving(3).await;
    clone.restart();
    wait_for_warning(&clone, "two nodes have the same number").await;
    let nodes = cluster.nodes[0].client().await.admin().nodes(&Call::default()).await.unwrap();
    assert_eq!((&nodes[1].state[..], &nodes[1].address), ("serving", &argument(&cluster.nodes[1], "--nodes-listen")));
    assert_eq!(create(&namespace_on(&cluster.nodes[1]).await, 0).await, 2);
}

#[tokio::test]
async fn a_removed_node_that_returns_is_refused() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.nodes[2].kill();
    let client = cluster.nodes[0].client().await;
    client.admin().remove_node(3, &Call::default()).await.unwrap();
    cluster.wait_for_voters(&[1, 2]).await;
    cluster.nodes[2].restart();
    wait_for_warning(&cluster.nodes[2], "was removed from the cluster").await;
    assert_eq!(client.admin().nodes(&Call::default()).await.unwrap()[2].state, "removed");
}

/// It must not continue the cluster beside the other nodes.
#[tokio::test]
async fn a_node_that_runs_while_it_is_removed_says_so_and_cannot_be_recovered() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.nodes[0].client().await.admin().remove_node(3, &Call::default()).await.unwrap();
    wait_for_warning(&cluster.nodes[2], "was removed from the cluster").await;
    let nodes = cluster.nodes[2].client().await.admin().nodes(&Call::default()).await.unwrap();
    assert_eq!(nodes[2].state, "removed");
    cluster.nodes[2].kill();
    let (status, log) = cluster.nodes[2].second(&["recover", "--yes"]);
    assert!(!status.success() && log.contains("was removed from its cluster"), "{log}");
}

#[tokio::test]
async fn clients_with_a_list_leave_a_removed_node_that_still_runs() {
    let cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let call = Call::default();
    let both = format!("{},{}", cluster.nodes[2].endpoint(), cluster.nodes[0].endpoint());
    let running = cluster.nodes[2].client_with(|config| config.endpoint = both.clone()).await;
    cluster.nodes[0].client().await.admin().remove_node(3, &call).await.unwrap();
    wait_for_warning(&cluster.nodes[2], "was removed from the cluster").await;
    let new = cluster.nodes[2].client_with(|config| config.endpoint = both).await;
    for client in [running, new] {
        let own_node = async || Some(client.admin().nodes(&call).await.ok()?.iter().find(|node| node.is_this)?.node);
        eventually("the client uses the first node", async || own_node().await == Some(1)).await;
    }
}

/// This does not end by itself, so it must not look like a node that is down.
#[tokio::test]
async fn a_node_whose_certificate_is_not_valid_is_named_as_such() {
    let folder = tempfile::tempdir().unwrap();
    let [cert, key, other, other_key] =
        ["cert.pem", "key.pem", "other.pem", "other-key.pem"].map(|name| folder.path().join(name));
    if !certificate(&cert, &key) || !certificate(&other, &other_key) {
        return skipped("no openssl to make a certificate");
    }
    let [cert, key, other] = [cert, key, other].map(|path| path.display().to_string());
    let tls = |ca: &str| ["--tls-cert", &cert, "--tls-key", &key, "--node-ca", ca].map(str::to_owned).to_vec();
    let cluster = Cluster::start(1, Options { arguments: tls(&cert), ..Options::default() });
    let mut stranger = cluster.next_node();
    stranger.options_mut().arguments.splice(..tls("").len(), tls(&other));
    let error = stranger.try_restart().unwrap_err();
    assert!(error.contains("the certificate of another node is not valid"), "{error}");
}

/// The address of a node belongs to a node of another cluster now, which has the same secret and the same number.
#[tokio::test]
async fn a_node_of_another_cluster_is_refused() {
    let (mut cluster, mut other) = (Cluster::start(2, Options::default()), Cluster::start(2, Options::default()));
    cluster.nodes[1].kill();
    other.nodes[1].terminate().await;
    let address = argument(&cluster.nodes[1], "--nodes-listen");
    let arguments = &mut other.nodes[1].options_mut().arguments;
    let at = arguments.iter().position(|argument| argument == "--nodes-listen").unwrap();
    arguments[at + 1] = address;
    other.nodes[1].restart();
    wait_for_warning(&cluster.nodes[0], "belong to different clusters").await;
    other.wait_until_serving(2).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.nodes[0].client().await.admin().nodes(&Call::default()).await.unwrap()[1].state, "unreachable");
}

/// The node has its number and its raft log, but no blocks. It reports that, copies what sessions need, and is not asked for
/// the prefixes that it had.
#[tokio::test]
async fn a_node_with_an_empty_disk_copies_its_sessions_and_is_not_asked_for_old_blocks() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let third = namespace_on(&cluster.nodes[2]).await;
    assert_eq!(create(&third, 0).await, 2);
    let (first, call) = (namespace_on(&cluster.nodes[0]).await, Call::default());
    let mut replicas = first.sessions().get(&id(0), &call).await.unwrap().replicas;
    replicas.sort_unstable();
    let prefix = payload::prefix(77, 40);
    store(&third, &prefix, BYTES, Durability::Cached).await;
    let query = LookupQuery::of(prefix);
    eventually("the prefix is found", async || first.lookup(&query, &call).await.unwrap().prefix_blocks >= 40).await;

    let node = &mut cluster.nodes[2];
    node.terminate().await;
    std::fs::remove_dir_all(node.data_dir().join("nvme")).unwrap();
    node.options_mut().arguments.push("--forget-lost-blocks".into());
    node.restart();
    cluster.wait_until_serving(3).await;
    let asked = async || {
        let stats = cluster.nodes[0].client().await.stats(&Call::default()).await.unwrap();
        stats.counters["kvkeep_remote_lookups_total"]
    };
    let before = asked().await;
    for _ in 0..10 {
        assert_eq!(first.lookup(&query, &call).await.unwrap().prefix_blocks, 0);
    }
    assert_eq!(asked().await, before, "the node was asked for a prefix that it does not have any more");

    let third = namespace_on(&cluster.nodes[2]).await;
    eventually("the replicas are complete", async || {
        let client = cluster.nodes[2].client().await;
        client.admin().node(3, &call).await.unwrap().incomplete_sessions == 0
            && client.stats(&call).await.unwrap().counters["kvkeep_completed_replicas_total"] > 0
    })
    .await;
    wait_for_replicas(&third, 1, &replicas).await;
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    assert_eq!(found(&third, &keys_of(0), BYTES).await, BLOCKS);
}

/// After a power cut, the catalogue of a node can be older than its blocks: it does not have the last namespaces and weights.
/// The node must start, learn them from the others, and keep the blocks.
#[tokio::test]
async fn a_node_with_an_older_catalogue_keeps_newer_blocks() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let old = namespace_on(&cluster.nodes[2]).await;
    cluster.nodes[2].terminate().await;
    let (log, backup) = (cluster.nodes[2].data_dir().join("raft"), cluster.nodes[2].beside("older-raft"));
    copy(&log, &backup);
    cluster.nodes[2].restart();

    let call = Call::default();
    let client = cluster.nodes[2].client().await;
    let layout = layouts::plain(BYTES as u64);
    let new_weights = client.attach(old.handle).update_weights("weights-2", &call).await.unwrap();
    let new_namespace = client.register_namespace("new", &layout, "weights-1").await.unwrap();
    for ns in [&new_weights, &new_namespace] {
        store(ns, &payload::prefix(1, 8), BYTES, Durability::Durable).await;
    }
    for node in &mut cluster.nodes {
        node.terminate().await;
    }
    std::fs::remove_dir_all(&log).unwrap();
    copy(&backup, &log);
    cluster.nodes.iter_mut().for_each(Node::restart);
    let client = cluster.nodes[2].client().await;
    for ns in [&new_weights, &new_namespace] {
        assert_eq!(found(&client.attach(ns.handle), &payload::prefix(1, 8), BYTES).await, 8);
    }
}

pub(super) async fn connect(address: &str) -> CallConnection {
    let (read, write) = stream::tcp(tokio::net::TcpStream::connect(address).await.unwrap());
    CallConnection::new(FrameReader::new(read), write, patience())
}

/// An older node would apply no further changes after the first quota.
#[tokio::test]
async fn a_quota_is_refused_while_an_old_node_is_connected_and_else_reaches_all_nodes() {
    let cluster = Cluster::start(2, Options::default());
    cluster.wait_until_serving(2).await;
    let (first, second) = (cluster.nodes[0].client().await.admin(), cluster.nodes[1].client().await.admin());
    let call = Call::default();
    second.set_quota("acme", Some(1 << 30), None, &call).await.unwrap();
    eventually("the other node has the quota", async || {
        first.tenants(&call).await.unwrap().iter().any(|t| (&t.name[..], t.dram_quota_bytes) == ("acme", 1 << 30))
    })
    .await;
    // The hello of an old node does not name its version of the catalogue.
    let old = v1::NodeHello {
        major: 1,
        secret: "the secret of this test cluster".into(),
        node: 9,
        address: "127.0.0.1:1".into(),
        purpose: Some(v1::node_hello::Purpose::Control(v1::node_hello::Control {})),
        ..Default::default()
    };
    // A node answers a hello before it counts the sender as heard.
    let error = eventually("the quota is refused", async || {
        let mut connection = connect(&argument(&cluster.nodes[0], "--nodes-listen")).await;
        connection.call(Message::NodeHello(old.clone())).await.unwrap();
        first.set_quota("acme", Some(2 << 30), None, &call).await.err().map(|error| error.to_string())
    })
    .await;
    assert!(error.contains("older version") && error.contains("node=9"), "{error}");
    let error = eventually("the removal of a tenant is refused too", async || {
        let mut connection = connect(&argument(&cluster.nodes[0], "--nodes-listen")).await;
        connection.call(Message::NodeHello(old.clone())).await.unwrap();
        // The rules refuse this tenant in any case, so the attempts change nothing.
        let error = first.remove_tenant("default", false, &call).await.unwrap_err().to_string();
        if error.contains("older version") { Ok(error) } else { Err(error) }
    })
    .await;
    assert!(error.contains("node=9"), "{error}");
}

/// The messages between nodes are protocol errors for clients, also on the port for nodes.
#[tokio::test]
async fn a_client_cannot_send_messages_of_nodes() {
    let cluster = Cluster::start(2, Options::default());
    let ns = namespace(&cluster.nodes[0].client().await, &layouts::plain(BYTES as u64)).await;
    store(&ns, &keys_of(0), BYTES, Durability::Cached).await;
    let block_port = format!("127.0.0.1:{}", cluster.nodes[0].block_port().await);
    let hello = || Message::Hello(raw::hello(InstanceId([7; 16])));
    let secret = |secret: &str| {
        let purpose = Some(v1::node_hello::Purpose::Control(v1::node_hello::Control {}));
        Message::NodeHello(v1::NodeHello { major: 1, secret: secret.into(), node: 2, purpose, ..Default::default() })
    };
    for message in [
        Message::RemoveCopies(v1::RemoveCopiesRequest::default()),
        Message::Replicate(v1::ReplicateRequest::default()),
        Message::Status(v1::StatusRequest::default()),
        Message::Raft(v1::RaftMessages::default()),
        Message::NodeHeartbeat(v1::NodeHeartbeat { stopping: true, ..Default::default() }),
        secret("the secret of this test cluster"),
    ] {
        let mut client = connect(&block_port).await;
        client.call(hello()).await.unwrap();
        assert!(client.call(message.clone()).await.is_err(), "{message:?}");
    }
    let nodes_port = argument(&cluster.nodes[0], "--nodes-listen");
    for message in [hello(), secret("a guess of the secret"), secret("")] {
        assert!(connect(&nodes_port).await.call(message.clone()).await.is_err(), "{message:?}");
    }
    cluster.wait_until_serving(2).await;
    assert_eq!(found(&ns, &keys_of(0), BYTES).await, BLOCKS);
    create(&namespace_on(&cluster.nodes[1]).await, 1).await;
    check(&namespace_on(&cluster.nodes[0]).await, 1).await;
}

/// A node can be killed at any moment of its join. The same command continues, and the node joins only once.
#[tokio::test]
async fn a_node_that_is_killed_while_it_joins_continues() {
    let cluster = Cluster::start(1, Options::default());
    let client = cluster.nodes[0].client().await;
    for (n, ms) in [20, 60, 120, 200, 350].into_iter().enumerate() {
        let mut node = cluster.next_node();
        node.run_for(Duration::from_millis(ms));
        node.restart();
        let nodes = client.admin().nodes(&Call::default()).await.unwrap();
        assert_eq!(nodes.len(), n + 2, "{nodes:?}");
        let number = nodes.last().unwrap().node;
        client.admin().remove_node(number, &Call::default()).await.unwrap();
        cluster.wait_for_voters(&[1]).await;
        // The removed node is killed now. The others must not need its vote any more.
    }
}
