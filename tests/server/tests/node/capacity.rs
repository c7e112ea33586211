//! More blocks than the tiers can have: puts must wait, evict others, or be refused with a reason. Nothing must leak.

use std::time::Duration;

use kvkeep_client::convert::{self, Retention};
use kvkeep_client::{Call, LookupQuery, Put, PutBlock};
use kvkeep_core::{Durability, Tier};
use kvkeep_proto::v1;
use kvkeep_tests::raw::{self, Raw};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::{in_time, patience};

use super::stalled_writers::NO_STALLS;

const MIB: u64 = 1 << 20;

#[tokio::test]
async fn of_8192_reserves_of_1_mib_on_a_small_arena_a_prefix_is_granted_and_nothing_leaks() {
    let node = Node::start(Options { limits: format!("instance_grace_ms = 200\n{NO_STALLS}"), ..Options::default() });
    let client = node.client().await;
    let mut raw = Raw::connect(&node).await;
    let handle = raw.namespace("test", &layouts::plain(MIB)).await;
    let keys = payload::prefix(1, 8192);
    let reserve = async |raw: &mut Raw| {
        let part = v1::PutPart { group: 0, rank: 0, length: MIB, value_layout: 0 };
        let blocks = keys.iter().map(|key| v1::PutBlock { key: key.clone(), parts: vec![part], token_ids: Vec::new() });
        let request = v1::ReserveRequest {
            ctx: Some(v1::CallContext { deadline_ms: 2000, ..Default::default() }),
            handle: Some(kvkeep_client::convert::handle_to_proto(handle)),
            blocks: blocks.collect(),
            ..Default::default()
        };
        raw.blocks.reserve(request).await.expect("a reserve succeeds").into_inner()
    };
    let reply = reserve(&mut raw).await;
    let slots = raw::slots(&reply);
    assert!((1..=128).contains(&slots.len()), "{} slots of 1 MiB in a DRAM tier of 128 MiB", slots.len());
    assert_eq!(reply.granted_blocks as usize, reply.answers.len(), "the granted slots are for the first blocks");
    let stats = client.stats(&Call::default()).await.unwrap();
    assert_eq!((stats.reservations as usize, stats.reserved_bytes), (slots.len(), slots.len() as u64 * MIB));

    // While these are reserved, another client must get a reason instead of a slot.
    let mut other = Raw::connect(&node).await;
    let more = payload::prefix(2, 1);
    let refused = other.reserve(handle, &more, MIB);
    let refused = in_time("the server replies", refused).await.unwrap();
    match &refused.answers[0].answer {
        Some(v1::part_answer::Answer::Refused(detail)) => {
            assert!(["throttled", "full"].contains(&detail.kind.as_str()) && detail.retry_after_ms > 0, "{detail:?}");
        }
        // The limit of reservations can leave space for one more.
        Some(v1::part_answer::Answer::Slot(_)) => {}
        answer => panic!("{answer:?}"),
    }

    // Released reservations end at once, abandoned ones with their instance.
    let release = v1::ReleaseRequest { reservation_ids: slots.clone(), ..Default::default() };
    assert_eq!(raw.blocks.release(release).await.unwrap().into_inner().released as usize, slots.len());
    assert!(!raw::slots(&reserve(&mut raw).await).is_empty());
    drop((raw, other));
    leaks::nothing_is_left(&client).await;
}

/// Many reserves wait for free memory. When memory becomes free, not all of them fit into `limits.max_reserved_bytes`. The
/// others must get this reason, and not the answer that another client writes their part: every key has a single writer.
#[tokio::test]
async fn a_reserve_beyond_the_limit_of_reserved_bytes_is_never_called_in_progress() {
    let node = Node::start(Options {
        dram_bytes: 64 * MIB,
        limits: format!("max_reserved_bytes = \"16MiB\"\n{NO_STALLS}"),
        nvme: "off = true\n".into(),
        ..Options::default()
    });
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(MIB)).await;
    let call = Call::default();
    // Leased blocks fill the DRAM tier and cannot be evicted.
    let mut leases = Vec::new();
    for n in 0..80 {
        let keys = payload::prefix(n, 1);
        let put = Put {
            blocks: vec![PutBlock::of(keys[0].clone(), payload::block(&keys[0], MIB as usize))],
            ..Put::default()
        };
        // At the end, no memory becomes free before the deadline.
        match ns.put(&put, &call.clone().within(Duration::from_secs(1))).await {
            Ok(outcomes) if outcomes[0].is_kept() => {}
            _ => break,
        }
        let query = LookupQuery::of(keys).leased(Duration::from_secs(60));
        leases.extend(ns.lookup(&query, &call).await.unwrap().lease.map(|lease| lease.id));
    }
    assert!(leases.len() > 32, "only {} blocks of 1 MiB fit into 64 MiB", leases.len());

    let mut reserves = tokio::task::JoinSet::new();
    for n in 0..40 {
        let mut raw = Raw::connect(&node).await;
        let handle = convert::handle_to_proto(ns.handle);
        reserves.spawn(async move {
            let part = v1::PutPart { group: 0, rank: 0, length: MIB, value_layout: 0 };
            let block = v1::PutBlock { key: payload::key(1000 + n, 0), parts: vec![part], token_ids: Vec::new() };
            let request = v1::ReserveRequest {
                ctx: Some(v1::CallContext { deadline_ms: 10_000, ..Default::default() }),
                handle: Some(handle),
                blocks: vec![block],
                retention: convert::retention_to_proto(Retention::Keep),
                ..Default::default()
            };
            raw.blocks.reserve(request).await.expect("the server replies").into_inner().answers.remove(0).answer
        });
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    ns.release(&leases, &[], &call).await.unwrap();
    let (mut granted, mut refused) = (0, 0);
    while let Some(answer) = reserves.join_next().await {
        match answer.unwrap() {
            Some(v1::part_answer::Answer::Slot(_)) => granted += 1,
            Some(v1::part_answer::Answer::Refused(detail)) if detail.kind == "throttled" => refused += 1,
            answer => panic!("{answer:?}"),
        }
    }
    assert!(granted <= 16 && refused >= 24, "{granted} granted, {refused} refused");
}

#[tokio::test]
async fn an_abandoned_reservation_frees_at_its_deadline() {
    let node = Node::start(Options { limits: "reservation_ms = 300\n".into(), ..Options::default() });
    let client = node.client().await;
    let mut raw = Raw::connect(&node).await;
    let handle = raw.namespace("test", &layouts::plain(MIB)).await;
    let keys = payload::prefix(1, 8);
    let slots = raw::slots(&raw.reserve(handle, &keys, MIB).await.unwrap());
    assert_eq!(slots.len(), 8);
    raw.write(vec![(slots[0], 0, payload::block(&keys[0], 4096))]).await.unwrap();
    leaks::nothing_is_left(&client).await;
    let result = raw.commit(vec![(slots[0], Vec::new())]).await.unwrap().results.remove(0);
    assert_eq!(result.error.map(|e| e.kind).as_deref(), Some("expired"));
}

/// Puts ten times as much as DRAM can have, with `RETENTION_KEEP`. The puts have to wait, and all blocks must be stored.
#[tokio::test]
async fn a_working_set_of_ten_times_dram_is_kept_whole() {
    let options = Options { dram_bytes: 64 * MIB, nvme_bytes: 1024 * MIB, ..Options::default() };
    let node = Node::start(options);
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(MIB)).await;
    for prefix in 0..80 {
        let put = super::put_of(&payload::prefix(prefix, 8), MIB as usize, Durability::Cached);
        let put = Put { retention: Retention::Keep, ..put };
        let call = Call::default().within(patience());
        let outcomes = ns.put(&put, &call).await.unwrap();
        assert!(outcomes.iter().all(|o| o.is_kept()), "{outcomes:?}");
    }
    for prefix in 0..80 {
        assert_eq!(super::found(&ns, &payload::prefix(prefix, 8), MIB as usize).await, 8, "prefix {prefix}");
    }
    for prefix in 0..80 {
        ns.remove(&payload::prefix(prefix, 8), &Call::default()).await.unwrap();
    }
    leaks::nothing_is_left(&client).await;
}

/// Puts more prefixes than both tiers can have. All puts must succeed. Returns which blocks of each prefix are left.
async fn fill_both_tiers() -> (Node, kvkeep_client::Client, Vec<Vec<bool>>) {
    let options = Options { dram_bytes: 64 * MIB, nvme_bytes: 128 * MIB, ..Options::default() };
    let node = Node::start(options);
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(MIB)).await;
    let call = Call::default().within(patience());
    for prefix in 0..60 {
        let put = super::put_of(&payload::prefix(prefix, 8), MIB as usize, Durability::Cached);
        let outcomes = ns.put(&put, &call).await.unwrap();
        assert!(outcomes.iter().all(|o| o.is_kept()), "{outcomes:?}");
    }
    let mut left = Vec::new();
    for prefix in 0..60 {
        let keys = payload::prefix(prefix, 8);
        let items: Vec<_> = keys.iter().map(|k| kvkeep_client::GetItem::of(k.clone())).collect();
        left.push(ns.get(&items, None, &call).await.unwrap().iter().map(|part| part.is_hit()).collect());
    }
    (node, client, left)
}

#[tokio::test]
async fn when_every_tier_is_full_puts_go_on() {
    let (_node, client, left) = fill_both_tiers().await;
    let blocks = left.iter().flatten().filter(|is_left| **is_left).count();
    let stats = client.stats(&Call::default()).await.unwrap();
    // A segment has 31 blocks with their headers. Subtract one batch of evictions, and the blocks that wait for 16 writers.
    assert!(blocks >= 112, "only {blocks} blocks of 192 MiB are left: {stats:?}");
}

#[tokio::test]
async fn when_every_tier_is_full_prefixes_lose_their_ends_first() {
    let (_node, _client, left) = fill_both_tiers().await;
    for (prefix, blocks) in left.iter().enumerate() {
        assert!(blocks.is_sorted_by(|a, b| a >= b), "prefix {prefix} has a hole: {blocks:?}");
    }
}

/// Durable blocks are never evicted. A device that is full of them must refuse more with the reason, and keep all that it
/// has acknowledged.
#[tokio::test]
async fn a_device_full_of_durable_blocks_refuses_more_and_keeps_all() {
    let options = Options { dram_bytes: 64 * MIB, nvme_bytes: 64 * MIB, ..Options::default() };
    let node = Node::start(options);
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(MIB)).await;
    let (mut kept, mut refused) = (Vec::new(), 0);
    for prefix in 0..96 {
        let keys = payload::prefix(prefix, 1);
        let put = super::put_of(&keys, MIB as usize, Durability::Durable);
        match ns.put(&put, &Call::default().within(Duration::from_secs(2))).await {
            Ok(outcomes) if outcomes[0].is_kept() => kept.extend(keys),
            Ok(outcomes) => {
                let kvkeep_client::PartOutcome::Refused(e) = &outcomes[0] else { panic!("{outcomes:?}") };
                assert!(e.to_string().contains("full") || e.to_string().contains("throttled"), "{e}");
                refused += 1;
            }
            Err(e) => {
                assert!(e.is_retryable(), "{e}");
                refused += 1;
            }
        }
        if refused > 2 {
            break;
        }
    }
    assert!(refused > 0, "96 MiB do not fit into 64 MiB");
    assert!(kept.len() >= 32, "only {} MiB of 64 MiB were used", kept.len());
    assert_eq!(super::found(&ns, &kept, MIB as usize).await, kept.len());
    // A removal frees space.
    ns.remove(&kept[..8], &Call::default()).await.unwrap();
    super::store(&ns, &payload::prefix(1000, 4), MIB as usize, Durability::Durable).await;
    let stats = client.stats(&Call::default()).await.unwrap();
    let nvme = leaks::tier(&stats, Tier::Nvme);
    assert!(nvme.used_bytes <= nvme.capacity_bytes, "{nvme:?}");
}
