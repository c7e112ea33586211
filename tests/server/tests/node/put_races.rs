//! Concurrent puts of the same blocks, and puts whose replies are lost.

use std::time::Duration;

use kvkeep_client::convert::{self, Retention};
use kvkeep_client::{Call, LookupQuery, PartOutcome, Put};
use kvkeep_core::{Durability, RequestId};
use kvkeep_proto::v1;
use kvkeep_tests::raw::{self, Raw};
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::patience;

use super::stalled_writers::NO_STALLS;

const MIB: u64 = 1 << 20;
const BLOCK: u64 = 8 * MIB;

/// Two engines store the same block while DRAM is full of leased blocks. Both have looked it up before either reserved
/// memory.
#[tokio::test(flavor = "multi_thread")]
async fn a_durable_block_that_two_engines_put_while_the_arena_is_full_outlives_a_restart() {
    // The write budget is used up, so leased blocks with the durability `cached` stay in DRAM. Durable blocks are written
    // all the same.
    let options =
        Options { dram_bytes: 64 * MIB, nvme: "write_budget_bytes_per_day = 1\n".into(), ..Options::default() };
    let mut node = Node::start(options);
    let client = node.client().await;
    let layout = layouts::plain(BLOCK);
    let ns = super::namespace(&client, &layout).await;
    let mut leased = Vec::new();
    for n in 0..8 {
        let keys = payload::prefix(n, 1);
        let put = super::put_of(&keys, BLOCK as usize, Durability::Cached);
        // A put is refused after 2 s without free memory.
        let outcome = ns.put(&put, &Call::default().within(Duration::from_secs(5))).await.unwrap().remove(0);
        if !outcome.is_kept() {
            break;
        }
        let request_id = RequestId::new(&n.to_be_bytes()).unwrap();
        let query = LookupQuery { request_id, ..LookupQuery::of(keys.clone()).leased(Duration::from_secs(60)) };
        ns.lookup(&query, &Call::default()).await.unwrap();
        leased.push(keys);
    }

    let key = payload::key(1000, 0);
    let mut engines = tokio::task::JoinSet::new();
    for _ in 0..2 {
        let ns = super::namespace(&node.client().await, &layout).await;
        let put = super::put_of(std::slice::from_ref(&key), BLOCK as usize, Durability::Durable);
        let put = Put { retention: Retention::Keep, ..put };
        engines.spawn(async move {
            loop {
                match ns.put(&put, &Call::default().within(patience())).await.unwrap().remove(0) {
                    PartOutcome::InProgressElsewhere { retry_after } => tokio::time::sleep(retry_after).await,
                    PartOutcome::Stored { durability, .. } | PartOutcome::AlreadyPresent { durability, .. } => {
                        return durability;
                    }
                    PartOutcome::Refused(error) => panic!("{error}"),
                }
            }
        });
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    for keys in &leased {
        ns.remove(keys, &Call::default()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    while let Some(durability) = engines.join_next().await {
        assert_eq!(durability.unwrap(), Durability::Durable);
    }
    let found = client.admin().fsck(false, &Call::default()).await.unwrap();
    assert_eq!((found.nvme_parts, found.unindexed_parts), (1, 0), "{found:?}");
    node.terminate().await;
    node.restart();
    let ns = super::namespace(&node.client().await, &layout).await;
    assert_eq!(super::found(&ns, &[key], BLOCK as usize).await, 1, "the block was acknowledged as durable twice");
}

/// The reply to a reserve is lost. The client must be able to repeat the call and to store the block.
#[tokio::test]
async fn a_client_that_lost_the_answer_to_a_reserve_may_reserve_again() {
    let node = Node::start(Options { limits: NO_STALLS.into(), ..Options::default() });
    let mut raw = Raw::connect(&node).await;
    let handle = raw.namespace("test", &layouts::plain(MIB)).await;
    let keys = payload::prefix(1, 1);
    let part = v1::PutPart { length: MIB, ..Default::default() };
    let request = v1::ReserveRequest {
        ctx: Some(v1::CallContext { request_id: "a request".into(), ..Default::default() }),
        handle: Some(convert::handle_to_proto(handle)),
        blocks: vec![v1::PutBlock { key: keys[0].clone(), parts: vec![part], token_ids: Vec::new() }],
        ..Default::default()
    };
    let reserve = async |raw: &mut Raw| raw::slots(raw.blocks.reserve(request.clone()).await.unwrap().get_ref());
    let lost = reserve(&mut raw).await[0];
    let slots = reserve(&mut raw).await;
    assert_eq!(slots.len(), 1, "the client must not wait for its own reservation");
    let late = raw.write(vec![(lost, 0, payload::block(&keys[0], MIB as usize))]).await.unwrap();
    assert!(late.results[0].error.is_some(), "the first reservation must have ended: {late:?}");
    // Another instance has to wait for the one that writes.
    let mut other = Raw::connect(&node).await;
    assert!(raw::slots(&other.reserve(handle, &keys, MIB).await.unwrap()).is_empty());
    raw.write(vec![(slots[0], 0, payload::block(&keys[0], MIB as usize))]).await.unwrap();
    assert!(reserve(&mut raw).await.is_empty(), "the bytes were written");
    assert!(raw.commit(vec![(slots[0], Vec::new())]).await.unwrap().results[0].error.is_none());
}

/// Without a request id, the server cannot tell a repetition from another put of the same instance.
#[tokio::test]
async fn two_reserves_without_a_request_id_both_stay_valid_and_the_first_commit_wins() {
    let node = Node::start(Options::default());
    let mut raw = Raw::connect(&node).await;
    let handle = raw.namespace("test", &layouts::plain(MIB)).await;
    let key = payload::key(1, 0);
    let slots = [raw.slot(handle, &key, MIB).await, raw.slot(handle, &key, MIB).await];
    for (slot, is_second) in slots.into_iter().zip([false, true]) {
        raw.write(vec![(slot, 0, payload::block(&key, MIB as usize))]).await.unwrap();
        let result = raw.commit(vec![(slot, Vec::new())]).await.unwrap().results.remove(0);
        assert_eq!((result.error, result.superseded), (None, is_second));
    }
}

/// The client sends no bytes for an upgrade, so the stored part must last until the commit.
#[tokio::test]
async fn a_part_that_waits_for_its_upgrade_is_not_evicted() {
    let limits = "reservation_ms = 600000\nmax_lease_ttl_ms = 600000\n".into();
    let node = Node::start(Options { dram_bytes: 64 * MIB, nvme_bytes: 64 * MIB, limits, ..Options::default() });
    let ns = super::namespace(&node.client().await, &layouts::plain(MIB)).await;
    let keys = payload::prefix(0, 1);
    super::store(&ns, &keys, MIB as usize, Durability::Cached).await;
    let mut raw = Raw::connect(&node).await;
    let part = v1::PutPart { length: MIB, ..Default::default() };
    let request = v1::ReserveRequest {
        handle: Some(convert::handle_to_proto(ns.handle)),
        blocks: vec![v1::PutBlock { key: keys[0].clone(), parts: vec![part], token_ids: Vec::new() }],
        durability: convert::durability_to_proto(Durability::Durable),
        ..Default::default()
    };
    let upgrade = raw::slots(raw.blocks.reserve(request).await.unwrap().get_ref())[0];
    for prefix in 1..=24 {
        let put = super::put_of(&payload::prefix(prefix, 8), MIB as usize, Durability::Cached);
        ns.put(&Put { retention: Retention::Keep, priority: 1, ..put }, &Call::default().within(patience()))
            .await
            .unwrap();
    }
    assert_eq!(raw.commit(vec![(upgrade, Vec::new())]).await.unwrap().results[0].error, None);
    assert_eq!(super::found(&ns, &keys, MIB as usize).await, 1);
}
