//! A prefix is found wherever the lookup begins and however its pieces are spread. A conversation takes the space of one copy.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::{Call, GetItem, LookupQuery, Namespace, Put, Retention};
use kvkeep_core::{Durability, MissReason};
use kvkeep_tests::blocks::{found, namespace, put_of};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::eventually;

use super::shared_cache::lookup_until;

const BYTES: usize = 4096;
pub(super) const PATIENT: &str = "lookup_timeout_ms = 5000\n";

pub(super) async fn engines(cluster: &Cluster, bytes: usize) -> Vec<Namespace> {
    let mut engines = Vec::new();
    for node in &cluster.nodes {
        engines.push(namespace(&node.client().await, &layouts::plain(bytes as u64)).await);
    }
    engines
}

pub(super) async fn put(engine: &Namespace, keys: &[Bytes], range: Range<usize>, bytes: usize) {
    let parent = range.start.checked_sub(1).map(|at| keys[at].clone());
    let first_block = range.start as u32;
    let put =
        Put { parent, first_block, retention: Retention::Keep, ..put_of(&keys[range], bytes, Durability::Cached) };
    assert!(engine.put(&put, &Call::default()).await.unwrap().iter().all(|part| part.is_kept()));
}

/// Waits until a lookup finds so many blocks, and compares their bytes.
pub(super) async fn load(engine: &Namespace, keys: &[Bytes], blocks: usize, bytes: usize) {
    let prefix = lookup_until(engine, keys, blocks as u32).await;
    let items: Vec<_> = keys[..blocks].iter().map(|key| GetItem::of(key.clone())).collect();
    let parts = engine.get(&items, prefix.lease_id(), &Call::default()).await.unwrap();
    for (key, part) in keys.iter().zip(parts) {
        assert!(part.is_hit() && part.data == payload::block(key, bytes), "{:?} {:?}", part.status, part.reason);
    }
    engine.release(prefix.lease_id().as_slice(), &[], &Call::default()).await.unwrap();
}

pub(super) async fn counter(node: &Node, name: &str) -> u64 {
    node.client().await.stats(&Call::default()).await.unwrap().counters[name]
}

pub(super) async fn wait_for(node: &Node, name: &str, is_done: impl Fn(u64) -> bool) {
    eventually(name, async || {
        let value = counter(node, name).await;
        if is_done(value) { Ok(()) } else { Err(value) }
    })
    .await;
}

/// With the small limit, the nodes advertise only one block in 32.
#[tokio::test]
async fn a_prefix_is_found_at_any_offset_and_in_pieces_on_any_nodes() {
    for limit in ["", "max_advertisements = 16"] {
        let cluster = Cluster::start(3, Options { cluster: format!("{PATIENT}{limit}"), ..Options::default() });
        let engines = engines(&cluster, BYTES).await;
        let keys = payload::prefix(1, 300);
        for (node, range) in [(0, 0..100), (1, 100..170), (2, 170..180), (0, 180..230), (1, 230..300)] {
            put(&engines[node], &keys, range, BYTES).await;
        }
        lookup_until(&engines[2], &keys, 300).await;
        let last = if limit.is_empty() { 299 } else { 287 };
        for skipped in (1..=33).chain([99, 100, 169, 170, 175, 229, last]) {
            let found = engines[2].lookup(&LookupQuery::of(keys[skipped..].to_vec()), &Call::default()).await.unwrap();
            // The blocks 96 to 99, 160 to 169 and 224 to 229 follow the last advertised one of their node.
            let expected = if !limit.is_empty() && [99, 169, 229].contains(&skipped) { 0 } else { 300 - skipped };
            assert_eq!(found.prefix_blocks as usize, expected, "{skipped} skipped, {limit}");
        }
        load(&engines[2], &keys, 300, BYTES).await;
        load(&engines[0], &keys, 300, BYTES).await;
    }
}

#[tokio::test]
async fn a_holder_that_hangs_makes_a_lookup_late_and_a_get_reads_another_copy() {
    let cluster = Cluster::start(3, Options { cluster: "silence_timeout_ms = 1000".into(), ..Options::default() });
    let engines = engines(&cluster, BYTES).await;
    let alone = payload::prefix(1, 256);
    let twice = payload::prefix(2, 256);
    for (node, keys) in [(0, &alone), (0, &twice), (1, &twice)] {
        put(&engines[node], keys, 0..256, BYTES).await;
    }
    wait_for(&cluster.nodes[2], "kvkeep_known_prefixes", |known| known == 3 * 256).await;
    let lease = lookup_until(&engines[2], &alone, 256).await.lease_id();
    cluster.nodes[0].pause();
    let items: Vec<_> = alone.iter().map(|key| GetItem::of(key.clone())).collect();
    let query = LookupQuery::of(alone.clone());
    let call = Call::default();
    let (late, lost, copies) = tokio::join!(
        engines[2].lookup(&query, &call),
        engines[2].get(&items, lease, &call),
        found(&engines[2], &twice, BYTES)
    );
    assert_eq!((late.unwrap().reason, copies), (Some(MissReason::Late), 256));
    assert!(
        lost.unwrap().iter().all(|part| part.reason == Some(MissReason::Unreachable)),
        "not the deadline has ended the get"
    );
    cluster.nodes[0].resume();
    load(&engines[2], &alone, 256, BYTES).await;
}

#[tokio::test]
async fn a_conversation_moves_to_the_node_on_which_it_continues() {
    const LARGE: usize = 1 << 20;
    let arguments = vec!["--policy".to_owned(), "lru".to_owned()];
    let nvme = "codec = \"raw\"".into();
    let cluster = format!("{PATIENT}spill_bytes_per_s = 0");
    let options =
        Options { dram_bytes: 64 << 20, nvme_bytes: 64 << 20, arguments, nvme, cluster, ..Options::default() };
    let cluster = Cluster::start(2, options);
    let engines = engines(&cluster, LARGE).await;
    let [holder, reader] = [&cluster.nodes[0], &cluster.nodes[1]];
    let [oldest, read, moved, others] = [1, 2, 3, 4].map(|n| payload::prefix(n, 40));
    for (keys, blocks) in [(&oldest, 8), (&read, 2), (&moved, 32)] {
        put(&engines[0], keys, 0..blocks, LARGE).await;
    }
    load(&engines[1], &read, 2, LARGE).await;
    load(&engines[1], &moved, 32, LARGE).await;
    put(&engines[1], &moved, 32..33, LARGE).await;
    wait_for(reader, "kvkeep_nvme_written_parts_total", |parts| parts >= 33).await;
    lookup_until(&engines[0], &moved[32..], 1).await;
    // The holder looks at the advertisements every 50 ms.
    tokio::time::sleep(Duration::from_secs(1)).await;
    put(&engines[0], &others, 0..32, LARGE).await;
    wait_for(holder, "kvkeep_evicted_parts_total", |parts| parts > 0).await;
    assert_eq!(
        counter(reader, "kvkeep_nvme_written_parts_total").await,
        33,
        "the prefix that did not continue is only in DRAM"
    );
    assert_eq!(found(&engines[0], &oldest[..8], LARGE).await, 8, "the holder has evicted the newest prefix instead");
    load(&engines[0], &moved, 33, LARGE).await;
}
