//! Prompts with more blocks than one batch has.

use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::sessions::{Append, OpenSession, Restore};
use kvkeep_client::{Call, GetItem, LookupQuery, PartOutcome, Put, PutBlock, PutPart, Region};
use kvkeep_core::{Durability, GroupId, MissReason, PartStatus, RankId, Tier};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::patience;

/// A million tokens.
const BLOCKS: usize = 62_500;
const BYTES: usize = 1024;

fn node(limits: &str) -> Node {
    let arguments = vec!["--no-nvme".into()];
    Node::start(Options { dram_bytes: 1 << 30, arguments, limits: limits.into(), ..Options::default() })
}

/// A debug build needs a good part of the usual time limit for one such call, even on an idle machine.
fn patient() -> Call {
    Call::default().within(5 * patience())
}

fn whole_query(keys: &[Bytes]) -> LookupQuery {
    LookupQuery { statuses: true, promote: true, ..LookupQuery::of(keys.to_vec()).leased(Duration::from_secs(60)) }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_accepts_a_prompt_of_a_million_tokens_with_the_longest_keys() {
    let node = node("");
    let call = patient();
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys: Vec<Bytes> = payload::prefix(1, BLOCKS as u64 + 10).iter().map(|key| key.repeat(4).into()).collect();
    let stored = &keys[..BLOCKS];
    let outcomes = ns.put(&super::put_of(stored, BYTES, Durability::Cached), &call).await.unwrap();
    assert!(outcomes.iter().all(PartOutcome::is_kept));

    let queries = [whole_query(&keys[..3]), whole_query(&keys), whole_query(stored)];
    let found: Vec<_> = ns.lookup_many(&queries, &call).await.unwrap().into_iter().map(Result::unwrap).collect();
    let lengths: Vec<_> = found.iter().map(|f| (f.prefix_tokens, f.lease.unwrap().blocks, f.reason)).collect();
    let all = BLOCKS as u32;
    assert_eq!(lengths, [(48, 3, None), (1_000_000, all, Some(MissReason::NeverStored)), (1_000_000, all, None)]);
    assert_eq!(found[1].statuses[BLOCKS - 1..=BLOCKS], [PartStatus::Hit, PartStatus::Miss]);
    let mapped = ns.lookup_mapped(&whole_query(&keys), &call).await.unwrap();
    assert_eq!(mapped.found.prefix_blocks, all);

    let (lease, statuses) = ns.lease(&keys, Some(Duration::from_secs(60)), &call).await.unwrap();
    let hits = statuses.iter().take_while(|status| **status == PartStatus::Hit).count();
    assert_eq!((lease.unwrap().blocks, hits, statuses.len()), (all, BLOCKS, keys.len()));
    assert_eq!(ns.touch(&keys, &call).await.unwrap(), all);
    assert_eq!(ns.prefetch(&keys, Tier::Dram, &call).await.unwrap().already, all);

    let (items, region): (Vec<_>, _) =
        (stored.iter().cloned().map(GetItem::of).collect(), Region::new(BLOCKS * BYTES).unwrap());
    // SAFETY: only this call uses the region.
    let slices: Vec<_> = (0..BLOCKS).map(|n| unsafe { region.slice(n * BYTES, BYTES) }).collect();
    let got = ns.get_into_region(&items, &slices, found[1].lease_id(), &call).await.unwrap();
    let mut last = vec![0; BYTES];
    region.read((BLOCKS - 1) * BYTES, &mut last);
    assert!(got.iter().all(|got| got.is_hit()) && last == payload::block(&stored[BLOCKS - 1], BYTES));
    assert!(ns.get(&items, None, &call).await.unwrap().iter().all(|got| got.is_hit()));

    let leases = found.iter().chain([&mapped.found]).map(|f| f.lease).chain([lease]);
    ns.release(&leases.map(|lease| lease.unwrap().id).collect::<Vec<_>>(), &[], &call).await.unwrap();
    leaks::nothing_is_held(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_of_a_million_tokens_is_appended_listed_and_restored() {
    let node = Node::start(Options { dram_bytes: 1 << 30, ..Options::default() });
    let call = patient();
    let ns = super::namespace(&node.client().await, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, BLOCKS as u64);
    let sessions = ns.sessions();
    ns.put(&super::put_of(&keys, BYTES, Durability::Cached), &call).await.unwrap();
    sessions.open("s", &OpenSession::default(), &call).await.unwrap();
    let append = Append { keys: keys.clone(), token_ids: (0..1_000_000).collect(), ..Append::default() };
    sessions.append("s", &append, &call).await.unwrap();
    assert!(sessions.tokens_all("s", &call).await.unwrap().ids == append.token_ids);
    let manifest = sessions.manifest_all("s", &call).await.unwrap();
    assert!(manifest.into_iter().map(|block| block.key).eq(keys.into_iter().map(Some)));
    let restored = sessions.restore("s", &Restore::default(), &call).await.unwrap().finish().await.unwrap();
    assert_eq!(restored.compute_from_token, 1_000_000);
}

/// Only the end of the prompt has a window and a state, so no beginning of it is a hit.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_prompt_of_a_hybrid_model_is_stored_and_found_by_its_end() {
    let node = node("");
    let call = patient();
    let ns = super::namespace(&node.client().await, &layouts::hybrid(BYTES as u64)).await;
    let keys = payload::prefix(1, BLOCKS as u64);
    let block = |(n, key): (usize, &Bytes)| {
        let wanted = [(0, 0, true), (0, 1, true), (1, 0, n >= BLOCKS - 4), (2, 0, n == BLOCKS - 1)];
        let part = |(group, rank, _)| PutPart {
            group: GroupId(group),
            rank: RankId(rank),
            data: Bytes::from_static(&[7; BYTES]),
        };
        let parts = wanted.into_iter().filter(|(.., is_wanted)| *is_wanted).map(part).collect();
        PutBlock { key: key.clone(), parts, token_ids: Vec::new() }
    };
    let put = Put { blocks: keys.iter().enumerate().map(block).collect(), ..Put::default() };
    assert!(ns.put(&put, &call).await.unwrap().iter().all(PartOutcome::is_kept));
    assert_eq!(ns.lookup(&whole_query(&keys), &call).await.unwrap().prefix_tokens, 1_000_000);
    assert_eq!(ns.lookup(&whole_query(&keys[..BLOCKS - 2]), &call).await.unwrap().prefix_tokens, 0);
}

#[tokio::test]
async fn a_put_from_many_runs_is_split() {
    let node = node("max_runs = 64");
    let call = patient();
    let ns = super::namespace(&node.client().await, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 100);
    let region = Region::new(2 * BYTES).unwrap();
    // SAFETY: nobody writes to the region.
    let block = |key: &Bytes| PutBlock::of(key.clone(), unsafe { region.strided(0, BYTES / 8, BYTES / 4, 8) });
    let put = Put { blocks: keys.iter().map(block).collect(), ..Put::default() };
    assert!(ns.put_from(&put, &call).await.unwrap().iter().all(PartOutcome::is_kept));
}

#[tokio::test]
async fn a_prompt_above_the_limits_of_the_server_is_found_up_to_them() {
    // A key takes at most 35 bytes of the 60 KiB that an envelope of 64 KiB has for them.
    for (limits, expected) in [("max_prompt_keys = 1000", 1000), ("max_envelope_bytes = 65536", (60 << 10) / 35)] {
        let node = node(&format!("max_batch_keys = 256\n{limits}"));
        let call = patient();
        let ns = super::namespace(&node.client().await, &layouts::plain(BYTES as u64)).await;
        let keys = payload::prefix(1, 3000);
        super::store(&ns, &keys, BYTES, Durability::Cached).await;
        let found = ns.lookup(&whole_query(&keys), &call).await.unwrap();
        assert_eq!((found.prefix_blocks, found.reason), (expected, Some(MissReason::Refused)));
        assert_eq!((found.statuses.len(), found.statuses[2999], found.tiers.len()), (3000, PartStatus::Miss, 3000));
        assert_eq!(ns.touch(&keys, &call).await.unwrap(), 3000);
    }
}
