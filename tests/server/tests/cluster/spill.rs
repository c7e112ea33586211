//! Spill: prefixes that a full node evicts are still found, because a node with free space has copied them.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_client::{Call, GetItem, LookupQuery, Namespace, Put, Retention};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{namespace, put_of, store};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::node::Node;
use kvkeep_tests::{Options, layouts, payload};
use kvkeep_waiting::eventually;

const BLOCK_BYTES: usize = 40_000;
/// Blocks of a prefix: 1,024 tokens, 2.5 MB.
const BLOCKS: u64 = 64;
const SMALL: u64 = 64 << 20;
const LARGE: u64 = 1 << 30;
/// Number of prefixes that a small node can store at most, in both tiers.
const FIT: u64 = 2 * SMALL / (BLOCKS * BLOCK_BYTES as u64);
/// A node that offers nothing for this time has copied all prefixes that it will evict next.
const SETTLED: Duration = Duration::from_millis(250);

/// A cluster whose nodes have NVMe tiers of these sizes. 0: the node has no NVMe.
fn cluster(nvme_bytes: &[u64]) -> Cluster {
    // Nothing is used again while these tests store prefixes. The policy `sage` would learn that no prefix is worth a transfer.
    let arguments = vec!["--policy".to_owned(), "lru".to_owned()];
    let cluster = "lookup_timeout_ms = 5000".into();
    let mut cluster = Cluster::start(0, Options { dram_bytes: SMALL, arguments, cluster, ..Options::default() });
    for bytes in nvme_bytes {
        let mut node = cluster.next_node();
        match bytes {
            0 => node.options_mut().nvme = "off = true".into(),
            bytes => node.options_mut().nvme_bytes = *bytes,
        }
        node.restart();
        cluster.nodes.push(node);
    }
    cluster
}

async fn engine(node: &Node) -> Namespace {
    namespace(&node.client().await, &layouts::plain(BLOCK_BYTES as u64)).await
}

/// Stores prefixes one after the other. Returns the longest time of a put.
async fn fill(engine: &Namespace, prefixes: Range<u64>) -> Duration {
    let mut longest = Duration::ZERO;
    for n in prefixes {
        let put = put_of(&payload::prefix(n, BLOCKS), BLOCK_BYTES, Durability::Cached);
        let began = Instant::now();
        // All blocks are written to NVMe, however slow it is.
        let stored = engine.put(&Put { retention: Retention::Keep, ..put }, &Call::default()).await.unwrap();
        assert!(stored.iter().all(|part| part.is_kept()), "{stored:?}");
        longest = longest.max(began.elapsed());
    }
    longest
}

/// Stores prefixes as slowly as the node can copy others to another node.
async fn fill_slowly(node: &Node, engine: &Namespace, prefixes: Range<u64>) {
    let client = node.client().await;
    let offers = async || {
        let counters = client.stats(&Call::default()).await.unwrap().counters;
        (counters["kvkeep_spill_offers_total"], counters["kvkeep_spill_transfers"])
    };
    for n in prefixes {
        fill(engine, n..n + 1).await;
        let mut before = offers().await;
        eventually("the transfers come to rest", async || {
            tokio::time::sleep(SETTLED).await;
            let now = offers().await;
            let is_at_rest = now == before && now.1 == 0;
            before = now;
            is_at_rest
        })
        .await;
    }
}

/// Looks a prefix up and reads it, as an engine does. Returns whether all blocks were found. Wrong bytes fail the test.
async fn is_found(engine: &Namespace, prefix: u64) -> bool {
    let keys: Vec<Bytes> = payload::prefix(prefix, BLOCKS);
    let query = LookupQuery::of(keys.clone()).leased(Duration::from_secs(10));
    let found = engine.lookup(&query, &Call::default()).await.unwrap();
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    let items = &items[..found.prefix_blocks as usize];
    let parts = engine.get(items, found.lease_id(), &Call::default()).await.unwrap();
    engine.release(found.lease_id().as_slice(), &[], &Call::default()).await.unwrap();
    let hits = keys.iter().zip(parts).filter(|(key, part)| {
        assert!(!part.is_hit() || part.data == payload::block(key, BLOCK_BYTES), "wrong bytes");
        part.is_hit()
    });
    hits.count() as u64 == BLOCKS
}

/// Reads the newest prefixes first: those that come from the other node replace them.
async fn count_found(engine: &Namespace, prefixes: Range<u64>) -> u64 {
    let mut found = 0;
    for n in prefixes.rev() {
        found += u64::from(is_found(engine, n).await);
    }
    found
}

/// How many prefixes are copied in time depends on the machine. But some of those that a node has evicted are on the other one.
async fn assert_found_elsewhere(node: &Node) {
    let counters = node.client().await.stats(&Call::default()).await.unwrap().counters;
    let found = counters["kvkeep_remote_lookup_hits_total"];
    assert!(found > FIT / 10, "only {found} prefixes were found on the other node");
}

#[tokio::test]
async fn a_full_node_finds_what_it_has_evicted_on_a_node_with_free_space() {
    let cluster = cluster(&[SMALL, LARGE]);
    let busy = engine(&cluster.nodes[0]).await;
    let prefixes = 0..FIT * 3 / 2;
    fill_slowly(&cluster.nodes[0], &busy, prefixes.clone()).await;
    let found = count_found(&busy, prefixes.clone()).await;
    println!("found {found} of {} prefixes; the node alone has space for {FIT}", prefixes.end);
    assert_found_elsewhere(&cluster.nodes[0]).await;
}

/// Durable blocks leave a fifth of the disk free in gaps that are too short for the blocks of the prefixes.
#[tokio::test]
async fn a_node_whose_free_space_is_in_short_gaps_counts_as_full() {
    let (cluster, short_bytes) = (cluster(&[SMALL, LARGE]), 12_000);
    let client = cluster.nodes[0].client().await;
    let short = client.register_namespace("short", &layouts::plain(short_bytes as u64), "weights").await.unwrap();
    let keys = payload::prefix(1000, 2400);
    for some in keys.chunks(BLOCKS as usize) {
        store(&short, some, short_bytes, Durability::Durable).await;
    }
    short.remove(&Vec::from_iter(keys.into_iter().step_by(2)), &Call::default()).await.unwrap();
    let busy = engine(&cluster.nodes[0]).await;
    fill_slowly(&cluster.nodes[0], &busy, 0..FIT * 3 / 4).await;
    count_found(&busy, 0..FIT * 3 / 4).await;
    assert_found_elsewhere(&cluster.nodes[0]).await;
}

/// A host without NVMe, and a storage node without engines.
#[tokio::test]
async fn a_host_without_nvme_finds_its_blocks_on_a_storage_node() {
    let cluster = cluster(&[0, LARGE]);
    let host = engine(&cluster.nodes[0]).await;
    fill_slowly(&cluster.nodes[0], &host, 0..FIT).await;
    let found = count_found(&host, 0..FIT).await;
    println!("found {found} of {FIT} prefixes; the memory of the host has space for {}", FIT / 2);
    assert_found_elsewhere(&cluster.nodes[0]).await;
}

/// Each prefix takes several calls, which together exceed the queue for the disk. No block is evicted, so no speed matters.
#[tokio::test]
async fn a_host_without_nvme_spills_early_and_the_storage_node_writes_all_of_it() {
    let mut cluster = cluster(&[0]);
    let mut storage = cluster.next_node();
    storage.options_mut().arena = "max_dirty_bytes = \"2MiB\"".into();
    storage.restart();
    let host = engine(&cluster.nodes[0]).await;
    fill(&host, 0..18).await;
    let client = storage.client().await;
    let counters = eventually("blocks are spilled and written", async || {
        let counters = client.stats(&Call::default()).await.unwrap().counters;
        let is_idle = counters["kvkeep_spill_transfers"] + counters["kvkeep_dirty_bytes"] == 0;
        if counters["kvkeep_spill_received_bytes_total"] > 0 && is_idle { Ok(counters) } else { Err(counters) }
    })
    .await;
    assert_eq!(counters["kvkeep_write_behind_dropped_total"], 0);
    cluster.nodes.push(storage);
    let reader = engine(&cluster.nodes[1]).await;
    cluster.nodes[0].kill();
    assert!(count_found(&reader, 0..18).await > 0);
}

/// The stopped node keeps its connections, and has accepted prefixes before.
#[tokio::test]
async fn a_stopped_target_does_not_hold_up_puts_and_evictions() {
    let cluster = cluster(&[SMALL, LARGE]);
    let busy = engine(&cluster.nodes[0]).await;
    // All prefixes that this node can evict are new, so it offers them all the time.
    let before = fill(&busy, 0..FIT).await;
    cluster.nodes[1].pause();
    let stopped = fill(&busy, 100..100 + FIT).await;
    println!("longest put: {before:?} with the other node, {stopped:?} while it is stopped");
    assert!(is_found(&busy, 99 + FIT).await, "the last prefix is on this node");
    cluster.nodes[1].resume();
    // After its return, the node accepts prefixes again.
    let prefixes = 1000..1000 + FIT * 3 / 2;
    fill_slowly(&cluster.nodes[0], &busy, prefixes.clone()).await;
    let found = count_found(&busy, prefixes).await;
    assert!(found > FIT * 5 / 4, "{found}");
}

#[tokio::test]
async fn two_full_nodes_that_offer_prefixes_to_each_other_continue() {
    let cluster = cluster(&[SMALL, SMALL]);
    let engines = [engine(&cluster.nodes[0]).await, engine(&cluster.nodes[1]).await];
    let fill = |n: u64| fill(&engines[n as usize], n * 1000..n * 1000 + 2 * FIT);
    // A put that hangs fails at its deadline.
    tokio::join!(fill(0), fill(1));
    for (n, engine) in (0..).zip(&engines) {
        assert!(is_found(engine, n * 1000 + 2 * FIT - 1).await, "node {n} has its last prefix");
    }
}
