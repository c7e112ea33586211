//! A start after a clean stop reads the snapshot instead of the index, unless anything has changed since.

use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use kvkeep_client::{Call, Namespace};
use kvkeep_core::{Durability, Tier};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};

const BYTES: usize = 5000;

fn snapshot(node: &Node) -> PathBuf {
    node.data_dir().join("nvme/snapshot")
}

/// Starts the node, and returns its namespace and whether it has used the snapshot.
async fn restart(node: &mut Node) -> (Namespace, bool) {
    node.restart();
    assert!(!snapshot(node).exists());
    let log = node.log();
    let line = log.lines().rfind(|line| line.contains("the parts on NVMe were loaded")).unwrap();
    (super::namespace(&node.client().await, &layouts::plain(BYTES as u64)).await, line.contains("true"))
}

/// Returns a stopped node with a durable prefix of 300 blocks, and a cached one of 200.
async fn stopped() -> (Node, Vec<Bytes>, Vec<Bytes>) {
    let mut node = Node::new(Options { nvme: "warm_bytes_per_s = 0".into(), ..Options::default() });
    let durable = payload::prefix(1, 300);
    let cached = payload::prefix(2, 200);
    let (ns, _) = restart(&mut node).await;
    super::store(&ns, &durable, BYTES, Durability::Durable).await;
    super::store(&ns, &cached, BYTES, Durability::Cached).await;
    node.terminate().await;
    (node, durable, cached)
}

#[tokio::test]
async fn the_snapshot_has_all_parts_and_their_space_is_not_given_away() {
    let (mut node, durable, cached) = stopped().await;
    let mut used = Vec::new();
    for (round, is_clean) in [(3, true), (4, true), (5, false), (6, true)] {
        let (ns, from_snapshot) = restart(&mut node).await;
        assert_eq!(from_snapshot, round != 6, "round {round}");
        let stats = ns.client().stats(&Call::default()).await.unwrap();
        let tier = leaks::tier(&stats, Tier::Nvme);
        assert!(used.last().is_none_or(|before| *before == (tier.parts, tier.used_bytes)), "{used:?} {tier:?}");
        super::store(&ns, &payload::prefix(round, 100), BYTES, Durability::Durable).await;
        for keys in (3..=round).map(|n| payload::prefix(n, 100)).chain([durable.clone(), cached.clone()]) {
            assert_eq!(super::found(&ns, &keys, BYTES).await, keys.len());
        }
        let stats = ns.client().stats(&Call::default()).await.unwrap();
        used.push((leaks::tier(&stats, Tier::Nvme).parts, leaks::tier(&stats, Tier::Nvme).used_bytes));
        if is_clean { node.terminate().await } else { node.kill() }
    }
}

#[tokio::test]
async fn an_old_snapshot_brings_no_removed_block_back_and_hides_no_new_one() {
    let (mut node, durable, _) = stopped().await;
    let old = fs::read(snapshot(&node)).unwrap();
    // The first change draws no sequence, so only the position of the index shows it.
    for adds in [false, true] {
        let (ns, _) = restart(&mut node).await;
        ns.remove(&durable[250..], &Call::default()).await.unwrap();
        if adds {
            super::store(&ns, &payload::prefix(3, 10), BYTES, Durability::Durable).await;
        }
        node.terminate().await;
        fs::write(snapshot(&node), &old).unwrap();
        let (ns, from_snapshot) = restart(&mut node).await;
        assert!(!from_snapshot);
        assert_eq!(super::found(&ns, &durable, BYTES).await, 250);
        assert_eq!(super::found(&ns, &payload::prefix(3, 10), BYTES).await, if adds { 10 } else { 0 });
        node.terminate().await;
    }
}

#[tokio::test]
async fn a_damaged_snapshot_is_ignored() {
    let (mut node, durable, _) = stopped().await;
    let damages: [fn(&mut Vec<u8>); 4] =
        [Vec::clear, |bytes| bytes.truncate(bytes.len() - 8), |bytes| bytes[60] ^= 1, |bytes| bytes[2000] ^= 1];
    for damage in damages {
        let mut bytes = fs::read(snapshot(&node)).unwrap();
        damage(&mut bytes);
        fs::write(snapshot(&node), bytes).unwrap();
        let (ns, from_snapshot) = restart(&mut node).await;
        assert_eq!((from_snapshot, super::found(&ns, &durable, BYTES).await), (false, durable.len()));
        node.terminate().await;
    }
}
