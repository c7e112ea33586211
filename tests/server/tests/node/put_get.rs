//! A get must return exactly the bytes of a put, or a miss.

use std::collections::HashMap;

use kvkeep_client::{Call, GetItem, LookupQuery, PartOutcome, Put, PutBlock, PutPart};
use kvkeep_core::{Durability, GroupId, KvLayout, MissReason, PartStatus, RankId, SizeRule};
use kvkeep_tests::{Node, Options, layouts, payload};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// Returns a random size that the layout allows.
fn size(rule: SizeRule, rng: &mut StdRng) -> usize {
    (match rule {
        SizeRule::Exact(n) => n,
        SizeRule::UpTo(n) => rng.random_range(1..=n),
        SizeRule::MultipleOf { step, max } => step * rng.random_range(1..=max / step),
    }) as usize
}

/// Returns a prefix with all parts that the layout has for each block.
fn whole_prefix(layout: &KvLayout, prefix: u64, keys: u64, rng: &mut StdRng) -> Put {
    let blocks = (0..keys).map(|n| {
        let key = payload::key(prefix, n);
        let parts = layout.parts_at(n as u32).map(|(group, rank)| {
            let bytes = size(layout.groups[usize::from(group.0)].size, rng);
            PutPart { group, rank, data: payload::part(&key, group, rank, 0, bytes) }
        });
        PutBlock { parts: parts.collect(), key: key.clone(), token_ids: vec![n as u32; 16] }
    });
    Put { blocks: blocks.collect(), ..Put::default() }
}

#[tokio::test]
async fn every_part_comes_back_under_every_rule_rank_and_size() {
    let mut rng = StdRng::seed_from_u64(kvkeep_tests::seed("every_part_comes_back"));
    let node = Node::start(Options::default());
    let client = node.client().await;
    for (nth, layout) in
        [layouts::hybrid(40_960), layouts::ranked(8, 65_537), layouts::any_size(300_000)].iter().enumerate()
    {
        let name = format!("rules-{nth}");
        let ns = client.register_namespace(&name, layout, "weights-1").await.unwrap();
        for durability in [Durability::Cached, Durability::Durable] {
            let put =
                Put { durability: Some(durability), ..whole_prefix(layout, durability.code().into(), 12, &mut rng) };
            let outcomes = ns.put(&put, &Call::default()).await.unwrap();
            assert!(
                outcomes.iter().all(|o| matches!(o, PartOutcome::Stored { durability: c, .. } if *c >= durability)),
                "{outcomes:?}"
            );
            let keys: Vec<_> = put.blocks.iter().map(|p| p.key.clone()).collect();
            let found = ns.lookup(&LookupQuery::of(keys), &Call::default()).await.unwrap();
            assert_eq!((found.prefix_blocks, found.prefix_tokens, found.reason), (12, 192, None));
            let (mut items, mut wanted) = (Vec::new(), Vec::new());
            for block in &put.blocks {
                for part in &block.parts {
                    items.push(GetItem::part(block.key.clone(), part.group, part.rank));
                    wanted.push(part.data.clone());
                }
            }
            let got = ns.get(&items, None, &Call::default()).await.unwrap();
            for ((item, wanted), got) in items.iter().zip(&wanted).zip(&got) {
                assert!(got.is_hit() && got.sums_ok, "{item:?}: {:?} {:?}", got.status, got.reason);
                assert!(got.data == *wanted, "{item:?} has other bytes");
            }
        }
    }
}

/// Every second block has a state, so a usable prefix has an even length here.
#[tokio::test]
async fn the_boundary_is_the_largest_that_all_groups_can_use() {
    let mut rng = StdRng::seed_from_u64(7);
    let layout = layouts::hybrid(4096);
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layout).await;
    let boundary = async |keys| ns.lookup(&LookupQuery::of(keys), &Call::default()).await.unwrap().prefix_blocks;

    let odd = whole_prefix(&layout, 1, 11, &mut rng);
    ns.put(&odd, &Call::default()).await.unwrap();
    assert_eq!(boundary(payload::prefix(1, 11)).await, 10);

    // The blocks before the sliding window need only the parts with full attention.
    let mut sparse = whole_prefix(&layout, 2, 12, &mut rng);
    sparse.blocks[3].parts.retain(|p| p.group != GroupId(1));
    ns.put(&sparse, &Call::default()).await.unwrap();
    assert_eq!(boundary(payload::prefix(2, 12)).await, 12);
    let mut broken = whole_prefix(&layout, 3, 12, &mut rng);
    broken.blocks[5].parts.retain(|p| p.group != GroupId(0));
    ns.put(&broken, &Call::default()).await.unwrap();
    assert_eq!(boundary(payload::prefix(3, 12)).await, 4);
    // Block 11 lacks its part of the window, so the longest usable prefix has 10 blocks.
    let mut late = whole_prefix(&layout, 4, 12, &mut rng);
    late.blocks[11].parts.retain(|p| p.group != GroupId(1));
    ns.put(&late, &Call::default()).await.unwrap();
    assert_eq!(boundary(payload::prefix(4, 12)).await, 10);
}

#[tokio::test]
async fn a_block_without_one_of_its_eight_ranks_is_a_miss() {
    let layout = layouts::ranked(8, 4096);
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layout).await;
    let mut put = whole_prefix(&layout, 1, 4, &mut StdRng::seed_from_u64(1));
    let late = put.blocks[2].parts.remove(5);
    ns.put(&put, &Call::default()).await.unwrap();
    let query = LookupQuery { statuses: true, ..LookupQuery::of(payload::prefix(1, 4)) };
    let found = ns.lookup(&query, &Call::default()).await.unwrap();
    assert_eq!(found.prefix_blocks, 2);
    assert_eq!(found.reason, Some(MissReason::Incomplete));
    assert_eq!(found.statuses[..3], [PartStatus::Hit, PartStatus::Hit, PartStatus::Miss]);
    let missing = GetItem::part(payload::key(1, 2), GroupId(0), RankId(5));
    assert!(!ns.get(&[missing], None, &Call::default()).await.unwrap()[0].is_hit());

    // Another rank stores the missing part. The block is then complete.
    let block = PutBlock { key: payload::key(1, 2), parts: vec![late], token_ids: Vec::new() };
    let put = Put { parent: Some(payload::key(1, 1)), first_block: 2, blocks: vec![block], ..Put::default() };
    ns.put(&put, &Call::default()).await.unwrap();
    assert_eq!(ns.lookup(&query, &Call::default()).await.unwrap().prefix_blocks, 4);
}

#[tokio::test]
async fn a_range_is_what_the_whole_block_has_there() {
    const BYTES: usize = 300_001;
    let mut rng = StdRng::seed_from_u64(kvkeep_tests::seed("a_range_is"));
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
    let key = payload::key(1, 0);
    super::store(&ns, std::slice::from_ref(&key), BYTES, Durability::Durable).await;
    let whole = payload::block(&key, BYTES);
    let version = ns.get(&[GetItem::of(key.clone())], None, &Call::default()).await.unwrap()[0].version;
    let items: Vec<_> = (0..64)
        .map(|_| {
            let offset = rng.random_range(0..BYTES as u64);
            let length = rng.random_range(0..=BYTES as u64 - offset);
            GetItem { offset, length, version, ..GetItem::of(key.clone()) }
        })
        .collect();
    for (item, part) in items.iter().zip(ns.get(&items, None, &Call::default()).await.unwrap()) {
        let end = if item.length == 0 { BYTES } else { (item.offset + item.length) as usize };
        assert!(part.is_hit() && part.data == whole[item.offset as usize..end], "{item:?}");
        assert_eq!((part.part_bytes, part.version), (BYTES as u64, version));
    }
    // A get of another version must miss.
    let other = GetItem { version: version.map(|v| kvkeep_core::Version(v.0 ^ 1)), ..GetItem::of(key) };
    assert!(!ns.get(&[other], None, &Call::default()).await.unwrap()[0].is_hit());
}

#[tokio::test]
async fn blocks_of_1_kib_and_of_128_mib_come_back() {
    let node = Node::start(Options { dram_bytes: 1 << 30, nvme_bytes: 1 << 30, ..Options::default() });
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(128 << 20)).await;
    for (prefix, bytes, durability) in
        [(1, 1024, Durability::Cached), (2, 128 << 20, Durability::Durable), (3, 1, Durability::Durable)]
    {
        let keys = payload::prefix(prefix, 1);
        super::store(&ns, &keys, bytes, durability).await;
        assert_eq!(super::found(&ns, &keys, bytes).await, 1, "{bytes} bytes");
    }
}

/// Two engines compute slightly different bytes for the same keys, and put them at the same time. For each key, one of them
/// must win, both must learn the stored version, and no block must be a mixture.
#[tokio::test(flavor = "multi_thread")]
async fn of_two_writers_the_first_commit_wins_and_nothing_is_mixed() {
    const BYTES: usize = 150_000;
    let node = Node::start(Options::default());
    let keys = payload::prefix(1, 48);
    let write = async |writer: u64| {
        let client = node.client().await;
        let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
        let mut told = HashMap::new();
        while told.len() < keys.len() {
            // Repeat the put for blocks that the other engine was writing, until one of the two has stored them.
            let open: Vec<_> = keys.iter().filter(|key| !told.contains_key(*key)).cloned().collect();
            let data = |key: &bytes::Bytes| payload::part(key, GroupId(0), RankId(0), writer, BYTES);
            let blocks = open.iter().map(|key| PutBlock::of(key.clone(), data(key))).collect();
            let put = Put { blocks, unordered: true, ..Put::default() };
            for (key, outcome) in open.iter().zip(ns.put(&put, &Call::default()).await.unwrap()) {
                match outcome {
                    PartOutcome::Stored { version, .. } => drop(told.insert(key.clone(), (true, version))),
                    PartOutcome::AlreadyPresent { version, .. } => {
                        told.insert(key.clone(), (false, version.expect("a stored block has a version")));
                    }
                    PartOutcome::InProgressElsewhere { retry_after } => tokio::time::sleep(retry_after).await,
                    PartOutcome::Refused(e) => panic!("{e}"),
                }
            }
        }
        told
    };
    let (one, two) = tokio::join!(write(1), write(2));
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    for (key, part) in keys.iter().zip(ns.get(&items, None, &Call::default()).await.unwrap()) {
        let ((one_won, one_version), (two_won, two_version)) = (one[key], two[key]);
        assert!(one_won != two_won, "exactly one of two writers stored the block");
        assert_eq!((Some(one_version), one_version), (part.version, two_version));
        let winner = if one_won { 1 } else { 2 };
        assert!(
            part.data == payload::part(key, GroupId(0), RankId(0), winner, BYTES),
            "these must be the bytes of the engine that won"
        );
    }
}

#[tokio::test]
async fn stored_parts_are_not_sent_again_and_get_a_higher_durability_without_bytes() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 3);
    super::store(&ns, &keys, 4096, Durability::Cached).await;
    let again = ns.put(&super::put_of(&keys, 4096, Durability::Cached), &Call::default()).await.unwrap();
    assert!(
        again.iter().all(|o| matches!(o, PartOutcome::AlreadyPresent { durability: Durability::Cached, .. })),
        "{again:?}"
    );
    let raised = ns.put(&super::put_of(&keys, 4096, Durability::Durable), &Call::default()).await.unwrap();
    assert!(
        raised.iter().all(|o| matches!(o, PartOutcome::Stored { durability: Durability::Durable, .. })),
        "{raised:?}"
    );
    let stats = client.stats(&Call::default()).await.unwrap();
    assert_eq!((stats.blocks, stats.blocks), (3, 3));
    assert_eq!(super::found(&ns, &keys, 4096).await, 3);
}

#[tokio::test]
async fn a_large_batch_is_answered_whole() {
    let node = Node::start(Options::default());
    // On a busy machine, these calls can outlast the default deadline. The removal alone syncs the index up to 32 times.
    let client = node.client_with(|config| config.deadline = kvkeep_waiting::patience()).await;
    let ns = super::namespace(&client, &layouts::any_size(4096)).await;
    let keys = payload::prefix(1, 8192);
    super::store(&ns, &keys, 1024, Durability::Cached).await;
    let found = ns.lookup(&LookupQuery::of(keys.clone()), &Call::default()).await.unwrap();
    assert_eq!(found.prefix_blocks, 8192);
    assert_eq!(super::found(&ns, &keys, 1024).await, 8192);
    assert_eq!(ns.touch(&keys, &Call::default()).await.unwrap(), 8192);
    assert_eq!(ns.remove(&keys, &Call::default()).await.unwrap().removed, 8192);
    kvkeep_tests::leaks::nothing_is_left(&client).await;
}
