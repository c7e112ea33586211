//! Many small parts on NVMe, which the server reads and evicts in batches.

use std::os::unix::fs::{FileExt as _, PermissionsExt as _};

use bytes::Bytes;
use kvkeep_client::convert::Retention;
use kvkeep_client::{Call, GetItem, Namespace, Put, PutBlock, Region};
use kvkeep_core::{Durability, MissReason};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

const MAX_BYTES: usize = 20_000;

/// Stores blocks of random sizes, and restarts the node so that they are only on NVMe.
async fn on_nvme(codec: &str, sections: String, random: &mut StdRng) -> (Node, Namespace, Vec<(Bytes, Bytes)>) {
    let nvme = format!("warm_bytes_per_s = 0\npromote_at_use = 0\ncodec = {codec:?}");
    let mut node = Node::start(Options { nvme, sections, ..Options::default() });
    let layout = layouts::any_size(MAX_BYTES as u64);
    let block = |key: Bytes| (key.clone(), payload::block(&key, random.random_range(100..=MAX_BYTES)));
    let stored = Vec::from_iter(payload::prefix(1, 500).into_iter().map(block));
    let blocks = stored.iter().cloned().map(|(key, bytes)| PutBlock::of(key, bytes)).collect();
    let put = Put { blocks, durability: Some(Durability::Durable), ..Put::default() };
    let outcomes = super::namespace(&node.client().await, &layout).await.put(&put, &Call::default()).await.unwrap();
    assert!(outcomes.iter().all(|outcome| outcome.is_kept()));
    node.terminate().await;
    node.restart();
    let ns = super::namespace(&node.client().await, &layout).await;
    (node, ns, stored)
}

/// Gets each block into two runs of memory, compares the hits, and returns the misses.
async fn misses(ns: &Namespace, blocks: &[(Bytes, Bytes)]) -> Vec<(usize, MissReason)> {
    let region = Region::new(blocks.len() * MAX_BYTES).unwrap();
    // SAFETY: nothing else uses the region.
    let slice = |n: usize| unsafe {
        region.slice(n * MAX_BYTES, 33).and(region.slice(n * MAX_BYTES + 33, blocks[n].1.len() - 33))
    };
    let (items, into): (Vec<_>, Vec<_>) =
        (0..blocks.len()).map(|n| (GetItem::of(blocks[n].0.clone()), slice(n))).unzip();
    let got = ns.get_into_region(&items, &into, None, &Call::default()).await.unwrap();
    for (n, got) in got.iter().enumerate().filter(|(_, got)| got.is_hit()) {
        let mut bytes = vec![0; got.len];
        region.read(n * MAX_BYTES, &mut bytes);
        assert!(bytes == blocks[n].1, "item {n}");
    }
    got.iter().enumerate().filter(|(_, got)| !got.is_hit()).map(|(n, got)| (n, got.reason.unwrap())).collect()
}

#[tokio::test]
async fn any_selection_of_small_parts_comes_back_as_it_was_stored_and_past_dram() {
    let mut random = StdRng::seed_from_u64(kvkeep_tests::seed("any_selection_of_small_parts"));
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("key");
    std::fs::write(&key, "5a17".repeat(16)).unwrap();
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    for (codec, sections) in
        [("raw", String::new()), ("auto", String::new()), ("auto", format!("[encryption]\nkey_file = {key:?}\n"))]
    {
        let (_node, ns, stored) = on_nvme(codec, sections, &mut random).await;
        let mut parts = 0;
        for _ in 0..10 {
            // Runs of neighbours, which can overlap.
            let longest = random.random_range(1..60);
            let run =
                |_| stored.iter().skip(random.random_range(0..stored.len())).take(random.random_range(1..=longest));
            let mut wanted = Vec::from_iter((0..12).flat_map(run).cloned());
            parts += wanted.len() as u64;
            let unknown = random.random_range(0..=wanted.len());
            wanted.insert(unknown, (payload::key(9, 9), stored[0].1.clone()));
            assert_eq!(misses(&ns, &wanted).await, [(unknown, MissReason::NeverStored)]);
        }
        let counters = ns.client().stats(&Call::default()).await.unwrap().counters;
        assert_eq!([counters["kvkeep_nvme_direct_reads_total"], counters["kvkeep_get_nvme_parts_total"]], [parts; 2]);
    }
}

#[tokio::test]
async fn a_damaged_part_and_a_short_buffer_cost_their_neighbours_nothing() {
    let (node, ns, mut stored) = on_nvme("raw", String::new(), &mut StdRng::seed_from_u64(1)).await;
    let [(path, at)] = &super::damage::places(&node.segments_dir(), &stored[7].1[50..90])[..] else {
        panic!("a block has one record");
    };
    std::fs::File::options().write(true).open(path).unwrap().write_all_at(b"damage", *at).unwrap();
    stored[9].1.truncate(99);
    assert_eq!(misses(&ns, &stored).await, [(7, MissReason::Quarantined), (9, MissReason::Layout)]);
}

#[tokio::test]
async fn a_burst_beyond_the_queue_of_writes_reaches_nvme_afterwards() {
    let node = Node::start(Options { arena: "max_dirty_bytes = \"256KiB\"".into(), ..Options::default() });
    let ns = super::namespace(&node.client().await, &layouts::any_size(MAX_BYTES as u64)).await;
    let block = |key: Bytes| PutBlock::of(key.clone(), payload::block(&key, MAX_BYTES));
    let put = Put { blocks: payload::prefix(1, 200).into_iter().map(block).collect(), ..Put::default() };
    ns.put(&put, &Call::default()).await.unwrap();
    leaks::wait_for_stats(ns.client(), "all parts are written", |stats| {
        stats.counters["kvkeep_nvme_written_parts_total"] == 200
    })
    .await;
}

#[tokio::test]
async fn a_full_tier_evicts_a_whole_batch_of_small_parts_for_one_sync() {
    const PART_BYTES: usize = 8 << 10;
    let nvme_bytes = 64 << 20;
    let nvme = "warm_bytes_per_s = 0\ncodec = \"raw\"".into();
    let mut node = Node::start(Options { nvme_bytes, nvme, ..Options::default() });
    let layout = layouts::plain(PART_BYTES as u64);
    let ns = super::namespace(&node.client().await, &layout).await;
    let call = Call::default();
    for prefix in 0..100 {
        let put = super::put_of(&payload::prefix(prefix, 64), PART_BYTES, Durability::Cached);
        ns.put(&Put { retention: Retention::Keep, ..put }, &call).await.unwrap();
    }
    // Only parts without a copy in DRAM count as evicted, and a durable put returns after the eviction that it needs.
    node.terminate().await;
    node.restart();
    let ns = super::namespace(&node.client().await, &layout).await;
    for prefix in 100..200 {
        ns.put(&super::put_of(&payload::prefix(prefix, 32), PART_BYTES, Durability::Durable), &call).await.unwrap();
        match ns.client().stats(&call).await.unwrap().counters["kvkeep_evicted_parts_total"] {
            0 => {}
            evicted => return assert_eq!(evicted * PART_BYTES as u64, nvme_bytes / 64),
        }
    }
    panic!("the tier has not become full");
}
