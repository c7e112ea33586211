//! A shared cache: an engine finds and reads blocks of every node through its own one.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_client::{CachedPrefix, Call, GetItem, LookupQuery, Namespace};
use kvkeep_core::{Durability, Tier};
use kvkeep_tests::blocks::{found, namespace, store};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::collector::Collector;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::{eventually, patience};

const BYTES: usize = 40_000;

/// Looks a prefix up until it has this many blocks.
pub async fn lookup_until(ns: &Namespace, keys: &[Bytes], blocks: u32) -> CachedPrefix {
    let query = LookupQuery { statuses: true, ..LookupQuery::of(keys.to_vec()) }.leased(Duration::from_secs(10));
    eventually(&format!("the prefix has {blocks} blocks"), async || {
        let found = ns.lookup(&query, &Call::default()).await.unwrap();
        if found.prefix_blocks == blocks { Ok(found) } else { Err(found) }
    })
    .await
}

#[tokio::test]
async fn every_node_finds_and_reads_what_another_one_has() {
    let cluster = Cluster::start(3, Options::default());
    let keys = payload::prefix(1, 100);
    let layout = layouts::plain(BYTES as u64);
    let first = cluster.nodes[0].client().await;
    store(&namespace(&first, &layout).await, &keys, BYTES, Durability::Cached).await;
    for node in &cluster.nodes[1..] {
        let client = node.client().await;
        let ns = namespace(&client, &layout).await;
        let prefix = lookup_until(&ns, &keys, 100).await;
        assert_eq!(prefix.tiers[99], Some(Tier::Remote));
        assert!(prefix.estimate.remote_bytes > 0, "{:?}", prefix.estimate);
        let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
        let parts = ns.get(&items, prefix.lease_id(), &Call::default()).await.unwrap();
        for (key, part) in keys.iter().zip(parts) {
            assert!(part.is_hit() && part.data == payload::block(key, BYTES), "{:?} {:?}", part.status, part.reason);
        }
        // The parts are stored here now.
        assert_eq!(lookup_until(&ns, &keys, 100).await.tiers[99], Some(Tier::Dram));
        assert_eq!(found(&ns, &keys, BYTES).await, 100);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prompt_of_a_million_tokens_is_found_on_another_node() {
    let arguments = vec!["--no-nvme".into()];
    let cluster = "lookup_timeout_ms = 1000\n".into();
    let cluster = Cluster::start(2, Options { dram_bytes: 512 << 20, arguments, cluster, ..Options::default() });
    let (keys, layout) = (payload::prefix(1, 62_500), layouts::plain(1024));
    let holder = namespace(&cluster.nodes[0].client().await, &layout).await;
    // On a busy machine, a debug build needs more than the default deadline for so many blocks.
    let (put, patient) =
        (kvkeep_tests::blocks::put_of(&keys, 1024, Durability::Cached), Call::default().within(5 * patience()));
    assert!(holder.put(&put, &patient).await.unwrap().iter().all(kvkeep_client::PartOutcome::is_kept));
    let ns = namespace(&cluster.nodes[1].client().await, &layout).await;
    assert_eq!(lookup_until(&ns, &keys, 62_500).await.tiers[62_499], Some(Tier::Remote));
    assert_eq!(found(&ns, &keys[62_000..], 1024).await, 500);
}

/// The middle of each part does not compress, so a part has chunks of both kinds.
#[tokio::test]
async fn nodes_that_compress_their_transfers_return_the_same_bytes() {
    let cluster = Cluster::start(2, Options { cluster: "codec = \"auto\"\n".into(), ..Options::default() });
    let (keys, kv) = (payload::prefix(1, 4), kvkeep_codec::synthetic::kv_cache(256 << 10, 1));
    let bytes = Bytes::from([&kv, &payload::block(&keys[0], 256 << 10)[..], &kv[..1001]].concat());
    let layout = layouts::plain(bytes.len() as u64);
    let blocks = keys.iter().map(|key| kvkeep_client::PutBlock::of(key.clone(), bytes.clone())).collect();
    let holder = namespace(&cluster.nodes[0].client().await, &layout).await;
    holder.put(&kvkeep_client::Put { blocks, ..Default::default() }, &Call::default()).await.unwrap();
    let ns = namespace(&cluster.nodes[1].client().await, &layout).await;
    let prefix = lookup_until(&ns, &keys, 4).await;
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    let parts = ns.get(&items, prefix.lease_id(), &Call::default()).await.unwrap();
    assert!(parts.iter().all(|part| part.tier == Some(Tier::Remote) && part.data == bytes));
}

/// The lookup and the gets on the other node are children of those on the client's node.
#[tokio::test]
async fn a_trace_continues_on_the_node_that_has_the_blocks() {
    let collector = Collector::start(None).await;
    let arguments = vec!["--otlp-endpoint".to_owned(), collector.url.clone()];
    let cluster = "lookup_timeout_ms = 1000\n".into();
    let cluster = Cluster::start(2, Options { arguments, cluster, ..Options::default() });
    let (keys, layout) = (payload::prefix(1, 64), layouts::plain(BYTES as u64));
    let holder = namespace(&cluster.nodes[0].client().await, &layout).await;
    store(&holder, &keys, BYTES, Durability::Cached).await;
    let client = cluster.nodes[1].client().await;
    let ns = namespace(&client, &layout).await;
    lookup_until(&ns, &keys, 64).await;
    let traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".to_owned();
    let call = Call { traceparent, ..Call::default() };
    let query = LookupQuery::of(keys.clone()).leased(Duration::from_secs(10));
    let prefix = ns.lookup(&query, &call).await.unwrap();
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    assert!(ns.get(&items, prefix.lease_id(), &call).await.unwrap().iter().all(|part| part.is_hit()));
    for name in ["lookup", "get"] {
        let [outer] = &collector.wait_for("node-2", name).await[..] else { panic!("one {name} was made") };
        assert_eq!((outer.text("kvkeep.tier"), outer.text("kvkeep.hits")), ("remote".into(), "64".into()));
        assert!(outer.text("kvkeep.nodes_ms").parse::<f64>().unwrap() > 0.0, "{outer:?}");
        for inner in collector.wait_for("node-1", name).await {
            assert_eq!(inner.span.parent_span_id, outer.span.span_id, "{inner:?}");
        }
    }
}

/// A lookup on node B takes a lease on node A. If A loses the blocks all the same, the get has misses and no wrong bytes.
#[tokio::test]
async fn a_lost_node_costs_misses_and_neither_errors_nor_wrong_bytes() {
    let mut cluster = Cluster::start(2, Options::default());
    let (keys, layout) = (payload::prefix(1, 64), layouts::plain(BYTES as u64));
    let holder = namespace(&cluster.nodes[0].client().await, &layout).await;
    store(&holder, &keys, BYTES, Durability::Cached).await;
    let ns = namespace(&cluster.nodes[1].client().await, &layout).await;
    let prefix = lookup_until(&ns, &keys, 64).await;
    cluster.nodes[0].kill();
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    let began = Instant::now();
    let parts = ns.get(&items, prefix.lease_id(), &Call::default()).await.unwrap();
    assert!(parts.iter().all(|part| !part.is_hit() && part.data.is_empty()));
    assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
    // Nothing is found there any more, also not after its restart with another prefix.
    let query = LookupQuery::of(keys.clone()).leased(Duration::from_secs(5));
    assert_eq!(ns.lookup(&query, &Call::default()).await.unwrap().prefix_blocks, 0);
}

/// A stopped node keeps its connections, so nobody notices its end. Lookups on other nodes still return in time.
#[tokio::test]
async fn a_stopped_node_does_not_hold_up_lookups_on_others() {
    let cluster = Cluster::start(2, Options::default());
    let (keys, layout) = (payload::prefix(1, 64), layouts::plain(BYTES as u64));
    let holder = namespace(&cluster.nodes[0].client().await, &layout).await;
    store(&holder, &keys, BYTES, Durability::Cached).await;
    let ns = namespace(&cluster.nodes[1].client().await, &layout).await;
    lookup_until(&ns, &keys, 64).await;
    cluster.nodes[0].pause();
    let query = LookupQuery::of(keys.clone());
    for _ in 0..20 {
        assert_eq!(ns.lookup(&query, &Call::default()).await.unwrap().prefix_blocks, 0);
    }
    cluster.nodes[0].resume();
    lookup_until(&ns, &keys, 64).await;
}

/// Two of three nodes hang, so nobody can change sessions. An engine of the third one uses its own blocks as before.
#[tokio::test]
async fn local_calls_continue_while_two_of_three_nodes_hang() {
    let cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let ns = namespace(&cluster.nodes[2].client().await, &layouts::plain(BYTES as u64)).await;
    let measure = async |first: u64| {
        let mut times = Vec::new();
        for n in first..first + 200 {
            let (keys, began) = (payload::prefix(n, 8), Instant::now());
            store(&ns, &keys, BYTES, Durability::Cached).await;
            let prefix = ns.lookup(&LookupQuery::of(keys.clone()), &Call::default()).await.unwrap();
            assert_eq!((prefix.prefix_blocks, found(&ns, &keys, BYTES).await), (8, 8));
            times.push(began.elapsed());
        }
        times.sort_unstable();
        (times[100], times[198])
    };
    let before = measure(0).await;
    cluster.nodes[..2].iter().for_each(Node::pause);
    let during = measure(1000).await;
    cluster.nodes[..2].iter().for_each(Node::resume);
    println!("put, lookup and get, median and p99: {before:?}; while two nodes hang: {during:?}");
}

/// All groups of a layout, with parts of any size. A block that one client removes is gone on every node.
#[tokio::test]
async fn removed_blocks_are_removed_on_every_node() {
    let cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let (keys, layout) = (payload::prefix(1, 40), layouts::any_size(BYTES as u64));
    let mut namespaces = Vec::new();
    for node in &cluster.nodes {
        namespaces.push(namespace(&node.client().await, &layout).await);
    }
    store(&namespaces[0], &keys, BYTES, Durability::Cached).await;
    lookup_until(&namespaces[1], &keys, 40).await;
    assert_eq!(found(&namespaces[1], &keys, BYTES).await, 40, "node 2 has a copy now");
    namespaces[2].remove(&keys, &Call::default()).await.unwrap();
    for ns in &namespaces {
        assert_eq!(found(ns, &keys, BYTES).await, 0);
        assert_eq!(ns.lookup(&LookupQuery::of(keys.clone()), &Call::default()).await.unwrap().prefix_blocks, 0);
    }
}

#[tokio::test]
async fn a_tenant_does_not_find_the_blocks_of_another_one_on_any_node() {
    let tokens = ["red 0123456789abcdef", "blue fedcba9876543210"].map(str::to_owned).to_vec();
    let cluster = Cluster::start(2, Options { tokens, ..Options::default() });
    let (keys, layout) = (payload::prefix(1, 64), layouts::plain(BYTES as u64));
    let client = async |node: usize, token: &str| {
        let token = Some(token.to_owned());
        cluster.nodes[node].client_with(|config| config.token = token).await
    };
    let red = namespace(&client(0, "0123456789abcdef").await, &layout).await;
    store(&red, &keys, BYTES, Durability::Cached).await;
    let red_elsewhere = namespace(&client(1, "0123456789abcdef").await, &layout).await;
    lookup_until(&red_elsewhere, &keys, 64).await;
    let blue = namespace(&client(1, "fedcba9876543210").await, &layout).await;
    assert_eq!(blue.lookup(&LookupQuery::of(keys.clone()), &Call::default()).await.unwrap().prefix_blocks, 0);
    assert_eq!(found(&blue, &keys, BYTES).await, 0);
    assert_eq!(found(&red_elsewhere, &keys, BYTES).await, 64);
}
