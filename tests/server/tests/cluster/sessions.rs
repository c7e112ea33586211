//! Sessions are the same on every node, and survive the loss of one of three.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_client::sessions::{Append, Appended, Conversation, OpenSession, Restore, SaveOptions};
use kvkeep_client::{Call, Namespace};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{found, namespace, store};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::eventually;

const BYTES: usize = 20_000;

async fn namespaces(cluster: &Cluster) -> Vec<Namespace> {
    let mut all = Vec::new();
    for node in &cluster.nodes {
        all.push(namespace(&node.client().await, &layouts::plain(BYTES as u64)).await);
    }
    all
}

async fn append(ns: &Namespace, id: &str, from: usize, keys: &[Bytes]) -> kvkeep_client::Result<Appended> {
    store(ns, &keys[from..], BYTES, Durability::Cached).await;
    let token_ids = (from as u32 * 16..keys.len() as u32 * 16).collect();
    let (from_block, from_token) = (from as u64, from as u64 * 16);
    let append = Append { from_block, keys: keys[from..].to_vec(), from_token, token_ids, ..Append::default() };
    ns.sessions().append(id, &append, &Call::default()).await
}

/// Restores a session until this many of its blocks are usable. Other nodes are a moment behind.
async fn restore(ns: &Namespace, id: &str, blocks: u64) {
    let call = Call::default();
    eventually(&format!("{blocks} blocks of {id} are usable"), async || {
        let restored = ns.sessions().restore(id, &Restore::default(), &call).await.unwrap().finish().await.unwrap();
        if restored.usable_blocks == blocks { Ok(()) } else { Err(restored) }
    })
    .await;
}

#[tokio::test]
async fn a_session_continues_on_every_node() {
    let cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let (all, call) = (namespaces(&cluster).await, Call::default());
    let keys = payload::prefix(1, 96);
    let open = OpenSession { durability: Some(Durability::Cached), ..OpenSession::default() };
    all[0].sessions().open("chat", &open, &call).await.unwrap();
    for (turn, ns) in all.iter().enumerate() {
        let (from, to) = (turn * 32, turn * 32 + 32);
        // The engine loads the prefix from the cluster, and stores what it has computed on its own node.
        restore(ns, "chat", from as u64).await;
        assert_eq!(found(ns, &keys[..from], BYTES).await, from);
        assert_eq!(append(ns, "chat", from, &keys[..to]).await.unwrap().blocks, to as u64);
    }
    for ns in &all {
        let session = ns.sessions().get("chat", &call).await.unwrap();
        assert_eq!((session.blocks, session.tokens), (96, 96 * 16));
        let tokens = ns.sessions().tokens_all("chat", &call).await.unwrap();
        assert_eq!(tokens.ids, (0..96 * 16).collect::<Vec<u32>>());
    }
    assert!(all[2].sessions().delete("chat", &call).await.unwrap());
    assert!(all[0].sessions().get("chat", &call).await.is_err());
}

/// A replica gets the parts of such an edit in several requests.
#[tokio::test]
async fn a_long_edit_survives_its_node_and_the_next_one_needs_no_word_from_it() {
    const BLOCKS: usize = 1100;
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let layout = layouts::plain(64);
    let ns = namespace(&cluster.nodes[2].client().await, &layout).await;
    let call = Call::default().within(kvkeep_waiting::patience());
    let mut options = SaveOptions::default();
    options.open.durability = Some(Durability::Durable);
    let keys = payload::prefix(1, BLOCKS as _);
    store(&ns, &keys, 64, Durability::Cached).await;
    let short = Conversation::new(vec![1; 20], Vec::new(), 16);
    ns.sessions().save("chat", &short, &options, &call).await.unwrap();
    let long = Conversation::new(vec![2; 16 * BLOCKS], keys, 16);
    let saved = ns.sessions().save("chat", &long, &options, &call).await.unwrap();
    assert_eq!((saved.session.appends, saved.appended.copies), (2, 2));

    cluster.nodes[2].kill();
    cluster.nodes[1].kill();
    cluster.nodes[1].restart();
    let ns = namespace(&cluster.nodes[1].client().await, &layout).await;
    let sessions = ns.sessions();
    let session = eventually("the group has a leader", async || sessions.get("chat", &call).await).await;
    assert_eq!(sessions.tokens_all(&saved.branch.unwrap(), &call).await.unwrap().ids, short.token_ids);
    let restored = sessions.restore("chat", &Restore::default(), &call).await.unwrap().finish().await.unwrap();
    assert_eq!(restored.usable_blocks, BLOCKS as u64);
    // The lost node cannot announce its version to the restarted one.
    assert_eq!(sessions.at("chat", session.revision()).truncate(1, false, &call).await.unwrap().blocks, 1);
}

/// The first node leads the raft groups. After its loss, the others elect a new leader, and nothing that was acknowledged is
/// missing.
#[tokio::test]
async fn sessions_survive_the_loss_of_the_leader() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let (all, call) = (namespaces(&cluster).await, Call::default());
    for n in 0..20 {
        let id = format!("session-{n}");
        all[n % 3].sessions().open(&id, &OpenSession::default(), &call).await.unwrap();
    }
    cluster.nodes[0].kill();
    let began = Instant::now();
    for n in 20..40 {
        let id = format!("session-{n}");
        all[1 + n % 2].sessions().open(&id, &OpenSession::default(), &call).await.unwrap();
    }
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());
    for n in 0..40 {
        let id = format!("session-{n}");
        all[1 + n % 2].sessions().get(&id, &call).await.unwrap();
    }
    // The node returns with its old log, and has everything that it missed.
    cluster.nodes[0].restart();
    let back = namespace(&cluster.nodes[0].client().await, &layouts::plain(BYTES as u64)).await;
    for n in 0..40 {
        back.sessions().get(&format!("session-{n}"), &call).await.unwrap();
    }
}

#[tokio::test]
async fn writers_on_all_nodes_agree_on_a_note() {
    let cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let (all, call) = (namespaces(&cluster).await, Call::default());
    for round in 0..20 {
        let name = format!("note-{round}");
        let writers = all.iter().zip(["a", "b", "c"]).map(|(ns, value)| ns.note(&name, Some(value), &call));
        let values = futures_util::future::try_join_all(writers).await.unwrap();
        assert!(values[0].is_some() && values.iter().all(|value| *value == values[0]), "{values:?}");
    }
    let new = all[0].update_weights("weights-2", &call).await.unwrap();
    for ns in &all {
        assert_eq!(ns.client().attach(new.handle).note("note-0", None, &call).await.unwrap(), None);
        assert!(ns.note("note-0", None, &call).await.is_err(), "every node knows the new weights at once");
    }
}

#[tokio::test]
async fn a_deleted_session_leaves_no_block_and_no_token_ids_on_any_node_even_one_that_was_away() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let (all, call, keys) = (namespaces(&cluster).await, Call::default(), payload::prefix(1, 8));
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    all[0].sessions().open("chat", &open, &call).await.unwrap();
    append(&all[0], "chat", 0, &keys).await.unwrap();
    let stored = async |node: &Node, collects| {
        let client = node.client().await;
        client.admin().fsck(collects, &call).await.unwrap();
        client.admin().namespaces(&call).await.unwrap().iter().map(|namespace| namespace.blocks).sum::<u64>()
    };
    for (ns, node) in all.iter().zip(&cluster.nodes) {
        restore(ns, "chat", 8).await;
        assert!(!ns.sessions().tokens_all("chat", &call).await.unwrap().damaged);
        assert_eq!(stored(node, true).await, 9);
    }
    cluster.nodes[2].terminate().await;
    assert!(all[0].sessions().delete("chat", &call).await.unwrap());
    for node in &cluster.nodes[..2] {
        assert_eq!(stored(node, true).await, 0);
    }
    for collects in [true, false] {
        cluster.nodes[2].restart();
        cluster.wait_until_serving(3).await;
        assert_eq!(stored(&cluster.nodes[2], collects).await, 0);
        cluster.nodes[2].terminate().await;
    }
}
