//! More blocks in the same space: codecs, near blocks, and folded blocks.

use bytes::Bytes;
use kvkeep_client::{Call, Client, GetItem, LookupQuery, Namespace, Put, PutBlock, Retention};
use kvkeep_codec::synthetic::{ROW_VALUES, kv_cache};
use kvkeep_core::{Durability, ErrorKind, Group, GroupId, KvLayout, RankId, Rule, Tier};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};

use super::restart::forget_memory;

/// Keys and values of 16 tokens in 4 layers.
const BYTES: usize = 256 << 10;

async fn put(ns: &Namespace, keys: &[Bytes], bytes: &Bytes, durability: Durability) {
    let blocks = keys.iter().map(|key| PutBlock::of(key.clone(), bytes.clone())).collect();
    let put = Put { blocks, durability: Some(durability), retention: Retention::Keep, ..Put::default() };
    assert!(ns.put(&put, &Call::default()).await.unwrap().iter().all(|outcome| outcome.is_kept()));
}

async fn get(ns: &Namespace, keys: &[Bytes]) -> Vec<Bytes> {
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    ns.get(&items, None, &Call::default()).await.unwrap().into_iter().map(|got| got.data).collect()
}

/// Kills the server, and starts it without its DRAM.
async fn reboot(node: &mut Node) -> Client {
    node.kill();
    forget_memory(node);
    node.restart();
    node.client().await
}

/// The codecs that parts on NVMe have, with their numbers.
async fn codecs(client: &Client) -> Vec<(String, u64)> {
    let status = client.admin().status(&Call::default()).await.unwrap().compression.unwrap();
    status.codecs.into_iter().filter(|codec| codec.parts > 0).map(|codec| (codec.codec, codec.parts)).collect()
}

async fn gauge(client: &Client, name: &str) -> u64 {
    client.stats(&Call::default()).await.unwrap().counters[name]
}

#[tokio::test]
async fn blocks_of_every_codec_stay_exact_when_the_setting_changes() {
    let (mut node, bytes) = (Node::start(Options::default()), Bytes::from(kv_cache(BYTES, 1)));
    let names = ["raw", "bf16x3", "bf16x4", "zstd-huf"];
    for (n, name) in (0..).zip(names) {
        node.options_mut().nvme = format!("codec = {name:?}\n");
        let ns = super::namespace(&reboot(&mut node).await, &layouts::plain(BYTES as u64)).await;
        put(&ns, &payload::prefix(n, 3), &bytes, Durability::Durable).await;
    }
    let client = reboot(&mut node).await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    assert_eq!(codecs(&client).await, names.map(|name| (name.to_owned(), 3)));
    for n in 0..4 {
        assert!(get(&ns, &payload::prefix(n, 3)).await.iter().all(|got| *got == bytes), "{}", names[n as usize]);
    }
}

#[tokio::test]
async fn a_full_nvme_has_a_third_more_compressed_blocks() {
    let (bytes, mut parts) = (Bytes::from(kv_cache(BYTES, 1)), Vec::new());
    for name in ["raw", "bf16x3"] {
        let node =
            Node::start(Options { nvme_bytes: 64 << 20, nvme: format!("codec = {name:?}\n"), ..Options::default() });
        let client = node.client().await;
        let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
        for prefix in 0..100 {
            put(&ns, &payload::prefix(prefix, 8), &bytes, Durability::Cached).await;
        }
        leaks::wait_for_stats(&client, "all blocks are written", |stats| stats.counters["kvkeep_dirty_bytes"] == 0)
            .await;
        parts.push(leaks::tier(&client.stats(&Call::default()).await.unwrap(), Tier::Nvme).parts);
    }
    assert!(3 * parts[1] > 4 * parts[0], "{parts:?}");
}

#[tokio::test]
async fn only_clients_that_accept_near_blocks_get_rounded_values_and_never_in_the_first_block() {
    let (mut node, bytes, keys) =
        (Node::start(Options::default()), Bytes::from(kv_cache(BYTES, 1)), payload::prefix(1, 3));
    let exact = layouts::plain(BYTES as u64);
    let near = KvLayout { near_row_values: ROW_VALUES as u16, ..exact.clone() };
    let client = node.client().await;
    put(&client.register_namespace("near", &near, "weights").await.unwrap(), &keys, &bytes, Durability::Durable).await;
    put(&super::namespace(&client, &exact).await, &keys, &bytes, Durability::Durable).await;

    let client = reboot(&mut node).await;
    let refused =
        super::is_refused(client.register_namespace("near", &exact, "weights").await, ErrorKind::LayoutMismatch);
    assert!(refused.to_string().contains("near_row_values"), "{refused}");
    assert!(get(&super::namespace(&client, &exact).await, &keys).await.iter().all(|got| *got == bytes));
    let ns = client.register_namespace("near", &near, "weights").await.unwrap();
    // Bug 7: a cached put of the exact bytes must not cost a near block its durability.
    put(&ns, &keys, &bytes, Durability::Cached).await;
    let client = reboot(&mut node).await;
    let got = get(&client.register_namespace("near", &near, "weights").await.unwrap(), &keys).await;
    assert!(got[0] == bytes && got[1] != bytes && got[1] == got[2] && got[1].len() == BYTES);
    let value = |bytes: &[u8; 2]| f32::from_bits(u32::from(u16::from_le_bytes(*bytes)) << 16);
    let mut pairs = got[1].as_chunks().0.iter().zip(bytes.as_chunks().0);
    assert!(pairs.all(|(is, was)| (value(is) - value(was)).abs() < 0.15));
    assert!(codecs(&client).await.contains(&("int8g".to_owned(), 2)));
}

#[tokio::test]
async fn folded_blocks_are_listed_read_checked_and_removed_like_others_and_do_not_count_towards_max_blocks() {
    let mut node = Node::start(Options { limits: "max_blocks = 1500\n".into(), ..Options::default() });
    let layout = layouts::plain(1000);
    let prefixes = [1, 2, 3].map(|prefix| payload::prefix(prefix, 1000));
    for keys in &prefixes {
        super::store(&super::namespace(&reboot(&mut node).await, &layout).await, keys, 1000, Durability::Durable).await;
    }
    let (client, call) = (reboot(&mut node).await, Call::default());
    let ns = super::namespace(&client, &layout).await;
    assert!(gauge(&client, "kvkeep_cold_blocks").await > 2900);
    assert_eq!(ns.list(&Bytes::new(), 5000, &call).await.unwrap().0.len(), 3000);
    assert_eq!(ns.explain(&prefixes[0][500], &call).await.unwrap().block.unwrap().index, 500);
    let fsck = client.admin().fsck(false, &call).await.unwrap();
    assert_eq!((fsck.durable_parts, fsck.nvme_parts, fsck.unindexed_parts), (3000, 3000, 0));
    assert!(gauge(&client, "kvkeep_cold_blocks").await > 2900, "tools must not unfold blocks");

    assert_eq!(ns.lookup(&LookupQuery::of(prefixes[0].clone()), &call).await.unwrap().prefix_blocks, 1000);
    leaks::wait_for_stats(&client, "blocks are folded again", |stats| stats.counters["kvkeep_cold_blocks"] > 2900)
        .await;
    ns.remove(&prefixes[1][700..701], &call).await.unwrap();
    assert_eq!(ns.lookup(&LookupQuery::of(prefixes[1].clone()), &call).await.unwrap().prefix_blocks, 700);
    assert_eq!(super::found(&ns, &prefixes[2], 1000).await, 1000);
}

#[tokio::test]
async fn a_start_folds_blocks_whose_ranks_were_written_at_different_times() {
    let mut node = Node::start(Options { limits: "max_blocks = 700\n".into(), ..Options::default() });
    let (layout, call) = (layouts::ranked(2, 1000), Call::default());
    let keys = payload::prefix(1, 600);
    let ns = super::namespace(&node.client().await, &layout).await;
    for rank in [1, 0] {
        let mut put = kvkeep_tests::blocks::put_of(&keys, 1000, Durability::Durable);
        put.blocks.iter_mut().for_each(|block| block.parts[0].rank = RankId(rank));
        assert!(ns.put(&put, &call).await.unwrap().iter().all(|outcome| outcome.is_kept()));
    }
    let client = reboot(&mut node).await;
    assert!(gauge(&client, "kvkeep_cold_blocks").await > 550);
    let ns = super::namespace(&client, &layout).await;
    assert_eq!(ns.lookup(&LookupQuery::of(keys), &call).await.unwrap().prefix_blocks, 600);
}

/// A start once removed the blocks beyond the limit from the disk. Removed blocks in a prefix can exceed it with the same configuration.
#[tokio::test]
async fn a_start_keeps_durable_blocks_beyond_max_blocks_and_warns() {
    let mut node = Node::start(Options::default());
    let (layout, call) = (layouts::plain(1000), Call::default());
    let keys = payload::prefix(1, 900);
    let ns = super::namespace(&node.client().await, &layout).await;
    super::store(&ns, &keys, 1000, Durability::Durable).await;
    // No block between these holes can be folded.
    ns.remove(&Vec::from_iter(keys.iter().step_by(3).cloned()), &call).await.unwrap();
    node.terminate().await;
    node.options_mut().limits = "max_blocks = 100\n".into();
    node.restart();
    let client = node.client().await;
    let warnings = client.admin().status(&call).await.unwrap().warnings;
    assert!(warnings.iter().any(|warning| warning.contains("limits.max_blocks is 100")), "{warnings:?}");
    let ns = super::namespace(&client, &layout).await;
    assert_eq!(super::found(&ns, &keys, 1000).await, 600);
    let new = ns.put(&super::put_of(&payload::prefix(2, 1), 1000, Durability::Durable), &call).await;
    assert!(!new.is_ok_and(|outcomes| outcomes[0].is_kept()), "the limit still applies to puts");
    let ns = super::namespace(&reboot(&mut node).await, &layout).await;
    assert_eq!(super::found(&ns, &keys, 1000).await, 600);
}

#[tokio::test]
async fn a_start_folds_durable_blocks_of_a_layout_with_a_window() {
    let mut node = Node::start(Options::default());
    let mut layout = layouts::plain(1000);
    layout.groups.push(Group { rule: Rule::Window { tokens: 64 }, ..layout.groups[0].clone() });
    let keys = payload::prefix(1, 600);
    let mut put = super::put_of(&keys, 1000, Durability::Durable);
    for block in &mut put.blocks {
        block.parts.push(block.parts[0].clone());
        block.parts[1].group = GroupId(1);
    }
    let ns = super::namespace(&node.client().await, &layout).await;
    assert!(ns.put(&put, &Call::default()).await.unwrap().iter().all(|outcome| outcome.is_kept()));
    let client = reboot(&mut node).await;
    assert!(gauge(&client, "kvkeep_cold_blocks").await > 550);
    let ns = super::namespace(&client, &layout).await;
    assert_eq!(ns.lookup(&LookupQuery::of(keys), &Call::default()).await.unwrap().prefix_blocks, 600);
}
