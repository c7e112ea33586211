//! Events, lists and explanations, as routers and operators use them.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::{Call, Client, EventStream, Put, Watch};
use kvkeep_core::Durability;
use kvkeep_proto::v1;
use kvkeep_proto::v1::event::What;
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::{eventually, in_time};

async fn watch(client: &Client, snapshot: bool, after_sequence: u64) -> EventStream {
    let watch = Watch { handle: None, snapshot, after_sequence, want_empty_batches: false };
    client.watch_events(&watch, &Call::default()).await.expect("watching is allowed")
}

async fn next(events: &mut EventStream) -> v1::EventBatch {
    let next = in_time("an event comes", events.next_batch()).await;
    next.expect("the stream continues").expect("the stream has no error")
}

/// Returns the snapshot that a new watcher gets.
async fn snapshot(events: &mut EventStream) -> Vec<v1::Event> {
    let mut seen = Vec::new();
    loop {
        let batch = next(events).await;
        seen.extend(batch.events);
        if batch.snapshot_end {
            return seen;
        }
    }
}

#[tokio::test]
async fn the_snapshot_of_many_namespaces_names_each_block_once_and_with_its_own() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let mut stored = HashSet::new();
    for n in 0..20 {
        let ns = client.register_namespace(&format!("n{n}"), &layouts::plain(4096), "weights-1").await.unwrap();
        let keys = payload::prefix(n, 30);
        super::store(&ns, &keys, 4096, Durability::Cached).await;
        stored.extend(keys.into_iter().map(|key| (ns.handle.namespace.0, key)));
    }
    let here = snapshot(&mut watch(&client, true, 0).await).await;
    assert_eq!(here.len(), stored.len());
    let told = here.into_iter().map(|e| (e.handle.unwrap_or_default().namespace_id, e.key));
    assert_eq!(told.collect::<HashSet<_>>(), stored);
}

#[tokio::test]
async fn a_watcher_gets_the_cached_blocks_and_then_every_change() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 6);
    super::store(&ns, &keys[..3], 4096, Durability::Cached).await;

    let mut events = watch(&client, true, 0).await;
    let here = snapshot(&mut events).await;
    let stored: HashSet<_> = here.iter().filter(|e| e.what() == What::Stored).map(|e| e.key.clone()).collect();
    assert_eq!(stored, keys[..3].iter().cloned().collect());

    let mut put = super::put_of(&keys[3..], 4096, Durability::Cached);
    put.parent = Some(keys[2].clone());
    put.first_block = 3;
    put.blocks.iter_mut().for_each(|p| p.token_ids = vec![1, 2, 3]);
    ns.put(&put, &Call::default()).await.unwrap();
    ns.remove(&keys[4..], &Call::default()).await.unwrap();
    let mut told: HashMap<Bytes, Vec<v1::Event>> = HashMap::new();
    let mut last = 0;
    let removed =
        |told: &HashMap<Bytes, Vec<v1::Event>>| told.values().flatten().filter(|e| e.what() == What::Removed).count();
    while removed(&told) < 2 {
        for event in next(&mut events).await.events {
            assert!(event.sequence > last, "events have increasing numbers");
            last = event.sequence;
            told.entry(event.key.clone()).or_default().push(event);
        }
    }
    for (nth, key) in keys.iter().enumerate().skip(3) {
        let stored = told[key].iter().find(|e| e.what() == What::Stored).expect("each change has an event");
        assert_eq!((stored.parent_key.as_ref(), stored.index), (keys[nth - 1].as_ref(), nth as u32));
        assert_eq!((stored.token_ids.as_slice(), stored.bytes), (&[1, 2, 3][..], 4096));
        assert_eq!(told[key].last().unwrap().what() == What::Removed, nth >= 4);
    }

    // A watcher that continues after the last number must miss no event.
    drop(events);
    let new = payload::prefix(2, 1);
    super::store(&ns, &new, 4096, Durability::Cached).await;
    let mut again = watch(&client, false, last).await;
    loop {
        let batch = next(&mut again).await;
        assert!(!batch.gap && batch.events.iter().all(|e| e.sequence > last));
        if batch.events.iter().any(|e| e.key == new[0]) {
            break;
        }
    }
}

#[tokio::test]
async fn a_watcher_that_comes_too_late_receives_a_notice_of_the_gap() {
    let node = Node::start(Options { limits: "max_events = 16\n".into(), ..Options::default() });
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    super::store(&ns, &payload::prefix(1, 200), 4096, Durability::Cached).await;
    let mut events = watch(&client, false, 1).await;
    assert!(next(&mut events).await.gap);
    // A watcher that starts again with a snapshot must see all blocks.
    let mut events = watch(&client, true, 0).await;
    let seen: HashSet<_> = snapshot(&mut events).await.into_iter().map(|e| e.key).collect();
    assert_eq!(seen.len(), 200);
}

/// This must hold for every last number, and for any number of events since the restart.
#[tokio::test]
async fn a_watcher_that_comes_back_after_a_restart_receives_a_notice_of_the_gap() {
    let mut node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    let mut events = watch(&client, true, 0).await;
    let before_any = next(&mut events).await.sequence;
    super::store(&ns, &payload::prefix(1, 3), 4096, Durability::Cached).await;
    let last = next(&mut events).await.sequence;
    node.kill();
    node.restart();
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    for after in [before_any, last] {
        assert!(next(&mut watch(&client, false, after).await).await.gap, "after {after}");
    }
    super::store(&ns, &payload::prefix(2, 10), 4096, Durability::Cached).await;
    for after in [before_any, last] {
        assert!(next(&mut watch(&client, false, after).await).await.gap, "after {after}");
    }
}

#[tokio::test]
async fn watchers_are_limited_until_one_is_closed() {
    let node = Node::start(Options { limits: "max_watchers = 2\n".into(), ..Options::default() });
    let client = node.client_with(|c| c.retry.max_attempts = 1).await;
    let held = (watch(&client, true, 0).await, watch(&client, true, 0).await);
    let call = Call::default();
    let refused = client.watch_events(&Watch { snapshot: true, ..Watch::default() }, &call).await;
    super::is_refused(refused, kvkeep_core::ErrorKind::Throttled);
    drop(held);
    eventually("a closed stream makes room for another watcher", async || {
        client.watch_events(&Watch { snapshot: true, ..Watch::default() }, &call).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn a_list_shows_every_block_once_in_pages() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::ranked(2, 4096)).await;
    let mut all = HashSet::new();
    for prefix in 1..4 {
        let keys = payload::prefix(prefix, 50);
        for rank in 0..2 {
            let block = |key: &Bytes| kvkeep_client::PutBlock {
                key: key.clone(),
                parts: vec![kvkeep_client::PutPart {
                    group: kvkeep_core::GroupId(0),
                    rank: kvkeep_core::RankId(rank),
                    data: payload::block(key, 4096),
                }],
                token_ids: Vec::new(),
            };
            let put = Put { blocks: keys.iter().map(block).collect(), ..Put::default() };
            ns.put(&put, &Call::default()).await.unwrap();
        }
        all.extend(keys);
    }
    let (blocks, more) = ns.list(&Bytes::new(), 10_000, &Call::default()).await.unwrap();
    assert!(!more);
    assert_eq!(blocks.len(), 150);
    assert_eq!(blocks.iter().map(|p| p.key.clone()).collect::<HashSet<_>>(), all);
    assert!(blocks.iter().all(|p| p.parts.len() == 2 && p.parts.iter().all(|part| part.bytes == 4096)));

    // The keys of one prefix begin with the same bytes.
    let prefix = Bytes::copy_from_slice(&2u64.to_be_bytes());
    let (mut token, mut seen, mut pages) = (Bytes::new(), Vec::new(), 0);
    loop {
        let page = ns.list_page(&prefix, &token, 7, &Call::default()).await.unwrap();
        assert!(page.blocks.len() <= 7);
        seen.extend(page.blocks.into_iter().map(|p| p.key));
        pages += 1;
        assert!(pages < 1000, "the last page ends the list");
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    assert_eq!(seen.len(), 50);
    assert_eq!(seen.into_iter().collect::<HashSet<_>>(), payload::prefix(2, 50).into_iter().collect());
}

#[tokio::test]
async fn explain_returns_why_a_block_is_cached_or_not() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 3);
    super::store(&ns, &keys[..2], 4096, Durability::Durable).await;
    ns.remove(&keys[1..2], &Call::default()).await.unwrap();
    let explain = async |key: &Bytes| ns.explain(key, &Call::default()).await.unwrap();

    let here = explain(&keys[0]).await;
    assert_eq!(here.status(), v1::PartStatus::Hit);
    let block = here.block.clone().expect("the cached block is described");
    assert_eq!(
        (block.key, block.durability, block.parts[0].bytes),
        (keys[0].clone(), v1::Durability::Durable as i32, 4096)
    );
    assert!(here.history.iter().any(|h| h.what == "stored"), "{here:?}");

    let removed = explain(&keys[1]).await;
    assert_eq!((removed.status(), removed.reason()), (v1::PartStatus::Miss, v1::MissReason::Removed));
    assert!(removed.history.iter().any(|h| h.what == "removed"), "{removed:?}");

    let never = explain(&keys[2]).await;
    assert_eq!((never.status(), never.reason()), (v1::PartStatus::Miss, v1::MissReason::NeverStored));
    for reply in [here, removed, never] {
        assert!(!reply.summary.is_empty());
    }
}

#[tokio::test]
async fn a_block_is_removed_at_the_end_of_its_time_to_live() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 3);
    let put = Put { ttl: Some(Duration::from_millis(300)), ..super::put_of(&keys, 4096, Durability::Cached) };
    ns.put(&put, &Call::default()).await.unwrap();
    leaks::nothing_is_left(&client).await;
    let reply = ns.explain(&keys[0], &Call::default()).await.unwrap();
    assert_eq!(reply.reason(), v1::MissReason::Expired, "{reply:?}");
}
