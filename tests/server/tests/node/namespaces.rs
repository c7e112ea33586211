//! Namespaces, layouts and model weights.

use std::collections::HashSet;

use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Client, GetItem, LookupQuery, Namespace, Watch};
use kvkeep_core::{Durability, ErrorKind, KvLayout, MissReason, Rule, SizeRule};
use kvkeep_proto::v1::event::What;
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::in_time;

#[tokio::test]
async fn a_layout_with_one_changed_field_is_refused_with_that_field() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let layout = layouts::hybrid(4096);
    let first = client.register_namespace("ns", &layout, "w").await.unwrap();
    let again = client.register_namespace("ns", &layout, "w").await.unwrap();
    assert!(first.created && !again.created && again.weights_current);
    assert_eq!(first.handle, again.handle);
    type Change = (&'static str, fn(&mut KvLayout));
    let changes: [Change; 12] = [
        ("model", |f| f.model.push('x')),
        ("dtype", |f| f.dtype = "fp8".into()),
        ("layout", |f| f.memory_layout.push('x')),
        ("hash_algorithm", |f| f.hash_algorithm = "xxh3".into()),
        ("hash_seed", |f| f.hash_seed = "1".into()),
        ("tokens_per_block", |f| f.tokens_per_block = 8),
        ("topology", |f| {
            f.topology.canonical = false;
            f.topology.tp = 2;
        }),
        ("groups", |f| f.groups.truncate(2)),
        ("groups[1].rule", |f| f.groups[1].rule = Rule::Window { tokens: 80 }),
        ("groups[2].tokens_per_part", |f| f.groups[2].tokens_per_part *= 2),
        ("groups[0].ranks", |f| f.groups[0].ranks = 4),
        ("groups[0].size", |f| f.groups[0].size = SizeRule::Exact(8192)),
    ];
    for (field, change) in changes {
        let mut other = layout.clone();
        change(&mut other);
        let refused = super::is_refused(client.register_namespace("ns", &other, "w").await, ErrorKind::LayoutMismatch);
        assert!(refused.to_string().contains(field), "the error must name {field}: {refused}");
        // Under another name, the other layout is accepted.
        let own = client.register_namespace(field, &other, "w").await.unwrap();
        assert!(own.created && own.handle.namespace != first.handle.namespace);
    }
}

/// Two namespaces with the same keys must never get the bytes of each other.
#[tokio::test]
async fn a_key_means_nothing_outside_of_its_namespace() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let layout = layouts::plain(4096);
    let one = client.register_namespace("one", &layout, "w").await.unwrap();
    let two = client.register_namespace("two", &layout, "w").await.unwrap();
    let keys = payload::prefix(1, 4);
    super::store(&one, &keys, 4096, Durability::Durable).await;
    assert_eq!(super::found(&two, &keys, 4096).await, 0);
    assert_eq!(two.lookup(&LookupQuery::of(keys.clone()), &Call::default()).await.unwrap().prefix_blocks, 0);
    assert_eq!(two.remove(&keys, &Call::default()).await.unwrap().removed, 0);
    assert_eq!(super::found(&one, &keys, 4096).await, 4);
}

#[tokio::test]
async fn after_the_weights_changed_an_old_handle_gets_no_byte_and_stores_none() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let layout = layouts::plain(4096);
    let old = client.register_namespace("ns", &layout, "weights-1").await.unwrap();
    let late = client.register_namespace("ns", &layout, "weights-2").await.unwrap();
    assert!(!late.weights_current && late.weights_id == "weights-1" && late.handle == old.handle);
    let keys = payload::prefix(1, 8);
    super::store(&old, &keys[..6], 4096, Durability::Durable).await;

    // Two engines report the new weights at the same time. One changes the namespace, and the other gets an error because it
    // has changed.
    let call = Call::default();
    let (a, b) = tokio::join!(old.update_weights("weights-2", &call), late.update_weights("weights-2", &call));
    let new = match (a, b) {
        (Ok(new), Err(e)) | (Err(e), Ok(new)) => {
            assert_eq!(e.kind(), kvkeep_client::ErrorKind::Refused(ErrorKind::StaleWeights), "{e}");
            new
        }
        (Ok(a), Ok(b)) => {
            assert_eq!(a.handle, b.handle, "a repeated change counts once");
            a
        }
        (a, b) => panic!("one of the two must succeed: {:?} {:?}", a.err(), b.err()),
    };
    assert!(new.handle.weights_version > old.handle.weights_version && new.handle.namespace == old.handle.namespace);

    // Engines use both handles. With the old one, gets miss and puts are refused. The new one starts empty.
    for handle in [&old, &new] {
        assert_eq!(super::found(handle, &keys, 4096).await, 0);
        let found = handle.lookup(&LookupQuery::of(keys.clone()), &Call::default()).await.unwrap();
        assert_eq!(found.prefix_blocks, 0);
    }
    let part = &old.get(&[GetItem::of(keys[0].clone())], None, &Call::default()).await.unwrap()[0];
    assert_eq!(part.reason, Some(MissReason::Weights));
    let put = super::put_of(&keys, 4096, Durability::Cached);
    super::is_refused(old.put(&put, &Call::default()).await, ErrorKind::StaleWeights);
    super::store(&new, &keys, 4096, Durability::Cached).await;
    assert_eq!((super::found(&new, &keys, 4096).await, super::found(&old, &keys, 4096).await), (8, 0));

    // The blocks of the old weights are deleted without a request.
    leaks::wait_for_stats(&client, "the old blocks are deleted", |s| s.blocks == 8 && s.parts == 8).await;
}

/// A put whose memory was reserved before the weights changed must not be committed after it.
#[tokio::test]
async fn a_put_under_way_while_the_weights_change_is_not_stored() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let layout = layouts::plain(4096);
    let old = client.register_namespace("ns", &layout, "weights-1").await.unwrap();
    let mut raw = kvkeep_tests::raw::Raw::connect(&node).await;
    let handle = raw.namespace("ns", &layout).await;
    let key = payload::key(1, 0);
    let slot = raw.slot(handle, &key, 4096).await;
    raw.write(vec![(slot, 0, payload::block(&key, 4096))]).await.unwrap();
    let new = old.update_weights("weights-2", &Call::default()).await.unwrap();
    let result = raw.commit(vec![(slot, Vec::new())]).await.unwrap().results.remove(0);
    assert_eq!(result.error.map(|e| e.kind).as_deref(), Some("stale_weights"));
    for handle in [&old, &new] {
        assert_eq!(super::found(handle, std::slice::from_ref(&key), 4096).await, 0);
    }
    leaks::nothing_is_left(&client).await;
}

async fn no_session_is_left(client: &Client) {
    leaks::wait_for_stats(client, "the sessions are deleted", |s| s.counters["kvkeep_sessions"] == 0).await;
}

async fn open_session(ns: &Namespace, id: &str, durability: Durability) {
    let open = OpenSession { durability: Some(durability), ..OpenSession::default() };
    ns.sessions().open(id, &open, &Call::default()).await.unwrap();
}

#[tokio::test]
async fn a_removed_namespace_is_unknown_and_loses_its_blocks() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let call = Call::default();
    let layout = layouts::plain(4096);
    let old = client.register_namespace("ns", &layout, "w").await.unwrap();
    let other = client.register_namespace("other", &layout, "w").await.unwrap();
    let keys = payload::prefix(1, 8);
    super::store(&old, &keys, 4096, Durability::Cached).await;
    super::store(&other, &keys, 4096, Durability::Durable).await;
    open_session(&old, "chat", Durability::Cached).await;
    let watch = Watch { handle: None, snapshot: false, after_sequence: 0, want_empty_batches: false };
    let mut events = client.watch_events(&watch, &call).await.unwrap();

    client.remove_namespace(old.handle.namespace, false, &call).await.unwrap();
    let unknown = ErrorKind::UnknownNamespace;
    super::is_refused(old.lookup(&LookupQuery::of(keys.clone()), &call).await, unknown);
    super::is_refused(old.get(&[GetItem::of(keys[0].clone())], None, &call).await, unknown);
    super::is_refused(old.put(&super::put_of(&keys, 4096, Durability::Cached), &call).await, unknown);
    super::is_refused(old.sessions().get("chat", &call).await, unknown);
    super::is_refused(client.remove_namespace(old.handle.namespace, true, &call).await, unknown);

    // The name is free again for any layout, and the new namespace is empty.
    let new = client.register_namespace("ns", &layouts::any_size(1 << 20), "w").await.unwrap();
    assert!(new.created && new.handle.namespace != old.handle.namespace);
    assert_eq!(super::found(&new, &keys, 4096).await, 0);

    leaks::wait_for_stats(&client, "the blocks are deleted", |s| s.blocks == 8).await;
    no_session_is_left(&client).await;
    assert_eq!(super::found(&other, &keys, 4096).await, 8);
    // Routers that use events must learn that the blocks were removed.
    let mut left: HashSet<_> = keys.iter().cloned().collect();
    while !left.is_empty() {
        let batch = in_time("an event comes", events.next_batch()).await;
        for event in batch.unwrap().unwrap().events {
            let theirs = event.handle.is_some_and(|h| h.namespace_id == old.handle.namespace.0);
            if theirs && event.what() == What::Removed {
                left.remove(&event.key);
            }
        }
    }
}

#[tokio::test]
async fn durable_blocks_are_removed_with_their_namespace_only_by_force() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let call = Call::default();
    let ns = client.register_namespace("ns", &layouts::plain(4096), "w").await.unwrap();
    let keys = payload::prefix(1, 4);
    let refused = async |what: &str| {
        let error = client.remove_namespace(ns.handle.namespace, false, &call).await;
        let error = super::is_refused(error, ErrorKind::Conflict).to_string();
        assert!(error.contains(what), "{error}");
    };
    open_session(&ns, "chat", Durability::Durable).await;
    refused("durable_sessions=1").await;
    assert!(ns.sessions().delete("chat", &call).await.unwrap());
    super::store(&ns, &keys[..3], 4096, Durability::Durable).await;
    super::store(&ns, &keys[3..], 4096, Durability::Cached).await;
    refused("durable_parts=3").await;
    assert_eq!(super::found(&ns, &keys, 4096).await, 4, "a refusal must change nothing");
    // Token ids are durable whatever the durability of their session is.
    open_session(&ns, "notes", Durability::Cached).await;
    let append = Append { keys: keys.clone(), token_ids: vec![7; 64], ..Append::default() };
    ns.sessions().append("notes", &append, &call).await.unwrap();
    refused("durable_sessions=0").await;
    refused("cached_sessions_with_token_ids=1").await;
    client.remove_namespace(ns.handle.namespace, true, &call).await.unwrap();
    no_session_is_left(&client).await;
    client.admin().fsck(true, &call).await.unwrap();
    client.admin().fsck(true, &call).await.unwrap();
    leaks::nothing_is_left(&client).await;
}

#[tokio::test]
async fn a_removal_that_a_crash_cuts_short_is_finished_after_the_next_start() {
    let mut node = Node::start(Options::default());
    let client = node.client().await;
    let call = Call::default();
    let layout = layouts::plain(4096);
    let gone = client.register_namespace("gone", &layout, "w").await.unwrap();
    let kept = client.register_namespace("kept", &layout, "w").await.unwrap();
    let keys = payload::prefix(1, 500);
    super::store(&gone, &keys, 4096, Durability::Durable).await;
    super::store(&kept, &keys[..5], 4096, Durability::Durable).await;
    for n in 0..20 {
        open_session(&gone, &format!("chat-{n}"), Durability::Durable).await;
    }
    client.remove_namespace(gone.handle.namespace, true, &call).await.unwrap();
    node.kill();
    node.restart();
    let client = node.client().await;
    no_session_is_left(&client).await;
    leaks::wait_for_stats(&client, "the blocks are deleted", |s| {
        s.blocks == 5 && s.tiers.iter().all(|tier| tier.parts == 5)
    })
    .await;
    let again = client.register_namespace("gone", &layout, "w").await.unwrap();
    assert!(again.created && again.handle.namespace != gone.handle.namespace);
    assert_eq!(super::found(&client.attach(kept.handle), &keys[..5], 4096).await, 5);
}
