//! The tiers of the blocks of sessions: durability, pins, restores, priorities, and other model weights.

use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::sessions::{Append, Restore, SessionHint};
use kvkeep_client::{Call, LookupQuery, Namespace, Put, PutBlock, convert};
use kvkeep_core::{Durability, ErrorKind, MissReason, RequestInfo, Tier};
use kvkeep_tests::powercut::{Cut, PowerCut};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::{eventually, patience};

use super::super::{found, is_refused};
use super::{BYTES, append, filled, keys_of, namespace, open, says};

/// The blocks of a durable session and of another one were put in the same way.
#[tokio::test]
async fn cached_puts_of_a_durable_session_survive_a_kill() {
    let mut node = Node::start(Options::default());
    let ns = namespace(&node).await;
    let kept = filled(&ns, "durable", Durability::Durable, 1, 20).await;
    let manifest = ns.sessions().manifest_all("durable", &Call::default()).await.unwrap();
    assert!(manifest.iter().all(|p| p.durability == Durability::Durable && p.is_here()), "{manifest:?}");
    filled(&ns, "cache", Durability::Cached, 2, 20).await;
    let manifest = ns.sessions().manifest_all("cache", &Call::default()).await.unwrap();
    assert!(
        manifest.iter().all(|p| p.durability == Durability::Cached),
        "these blocks must not be durable: {manifest:?}"
    );
    node.kill();
    super::super::restart::forget_memory(&node);
    node.restart();
    let ns = namespace(&node).await;
    assert_eq!(found(&ns, &kept, BYTES).await, 20);
    assert_eq!(keys_of(&ns, "durable").await, kept);
}

/// A power cut that loses all unflushed changes must take all blocks of the session that is not durable, and none of the
/// durable one.
#[tokio::test]
async fn cached_puts_of_a_durable_session_survive_a_power_cut() {
    let mut node = Node::new(Options::default());
    let power = match PowerCut::under(&mut node) {
        Ok(power) => power,
        Err(why) => return kvkeep_tests::skipped(why),
    };
    node.restart();
    for round in 0..4 {
        let ns = namespace(&node).await;
        let (durable, cache) = (format!("durable-{round}"), format!("cache-{round}"));
        let kept = filled(&ns, &durable, Durability::Durable, 10 + round, 20).await;
        let cached = filled(&ns, &cache, Durability::Cached, 20 + round, 20).await;
        power.cut(&mut node, Cut::Everything);
        node.restart();
        let ns = namespace(&node).await;
        assert_eq!(keys_of(&ns, &durable).await, kept);
        assert_eq!(found(&ns, &kept, BYTES).await, 20);
        // The other session still exists, and has a reason for each missing block.
        let here = found(&ns, &cached, BYTES).await;
        let manifest = ns.sessions().manifest_all(&cache, &Call::default()).await.unwrap();
        assert_eq!((manifest.len(), manifest.iter().filter(|p| p.is_here()).count()), (20, here));
        assert!(manifest.iter().all(|p| p.is_here() == p.why.is_empty()), "{manifest:?}");
    }
}

/// Stores much more than DRAM can have, without `RETENTION_KEEP`.
async fn pressure(ns: &Namespace, prefix: u64) {
    pressure_of(ns, prefix, 9).await;
}

/// Stores this number of prefixes with ten blocks of 1 MiB each.
async fn pressure_of(ns: &Namespace, prefix: u64, prefixes: u64) {
    for n in 0..prefixes {
        let keys = payload::prefix(prefix + n, 10);
        let blocks = keys.iter().map(|k| PutBlock::of(k.clone(), payload::block(k, 1 << 20))).collect();
        let put = Put { blocks, durability: Some(Durability::Cached), ..Put::default() };
        let outcomes = ns.put(&put, &Call::default().within(patience())).await.unwrap();
        assert!(outcomes.iter().all(|o| o.is_kept()), "{outcomes:?}");
    }
}

async fn in_dram(ns: &Namespace, id: &str) -> usize {
    let manifest = ns.sessions().manifest_all(id, &Call::default()).await.unwrap();
    manifest.iter().filter(|p| p.tier == Some(Tier::Dram)).count()
}

/// A session with the hint that it is due must be loaded into DRAM by itself. A session without a hint must stay on NVMe.
#[tokio::test]
async fn a_session_that_is_due_is_loaded_in_advance() {
    let options = Options { dram_bytes: 64 << 20, nvme_bytes: 512 << 20, ..Options::default() };
    let node = Node::start(options);
    let client = node.client().await;
    let ns = super::super::namespace(&client, &layouts::any_size(1 << 20)).await;
    let call = Call::default();
    filled(&ns, "due", Durability::Durable, 1, 12).await;
    filled(&ns, "silent", Durability::Durable, 2, 12).await;
    pressure(&ns, 100).await;
    assert_eq!((in_dram(&ns, "due").await, in_dram(&ns, "silent").await), (0, 0), "there was no pressure");
    let hints = [SessionHint::DueIn(Duration::from_secs(3))];
    assert_eq!(ns.sessions().hint("due", &hints, &call).await.unwrap(), 12);
    eventually("the session is loaded", async || in_dram(&ns, "due").await >= 12).await;
    assert_eq!(in_dram(&ns, "silent").await, 0);
}

/// Pinned blocks cannot be evicted, so they must not fill the tier.
#[tokio::test]
async fn a_pinned_session_larger_than_dram_leaves_memory_to_others() {
    let node = Node::start(Options { dram_bytes: 64 << 20, nvme_bytes: 512 << 20, ..Options::default() });
    let client = node.client().await;
    let ns = super::super::namespace(&client, &layouts::any_size(1 << 20)).await;
    open(&ns, "large", Durability::Durable).await;
    for n in 0..4 {
        let keys = payload::prefix(1 + n, 16);
        super::super::store(&ns, &keys, 1 << 20, Durability::Durable).await;
        append(&ns, "large", 16 * n, &keys).await.unwrap();
    }
    ns.sessions().pin("large", Tier::Dram, &Call::default()).await.unwrap();
    pressure(&ns, 100).await;
    let pinned = client.stats(&Call::default()).await.unwrap().counters["kvkeep_pinned_blocks"];
    assert_eq!(pinned, 32, "the pinned blocks of 1 MiB must have half of the size of DRAM");
}

/// A missing block is pinned when it is stored again, so it must count before.
#[tokio::test]
async fn missing_blocks_of_a_pinned_session_count_with_their_largest_size() {
    let node = Node::start(Options { dram_bytes: 64 << 20, ..Options::default() });
    let client = node.client().await;
    let ns = super::super::namespace(&client, &layouts::any_size(1 << 20)).await;
    let keys = filled(&ns, "lost", Durability::Cached, 1, 100).await;
    ns.remove(&keys, &Call::default()).await.unwrap();
    ns.sessions().pin("lost", Tier::Dram, &Call::default()).await.unwrap();
    let pinned = client.stats(&Call::default()).await.unwrap().counters["kvkeep_pinned_blocks"];
    assert_eq!(pinned, 32, "blocks of up to 1 MiB must have at most half of the size of DRAM");
}

#[tokio::test]
async fn a_session_pinned_to_dram_stays_there_under_pressure_until_it_is_unpinned() {
    let options = Options { dram_bytes: 64 << 20, nvme_bytes: 512 << 20, ..Options::default() };
    let mut node = Node::start(options);
    let client = node.client().await;
    let ns = super::super::namespace(&client, &layouts::any_size(1 << 20)).await;
    let call = Call::default();
    filled(&ns, "pinned", Durability::Durable, 1, 12).await;
    filled(&ns, "other", Durability::Durable, 2, 12).await;
    filled(&ns, "for a while", Durability::Durable, 4, 12).await;
    ns.sessions().pin("for a while", Tier::Dram, &call).await.unwrap();
    assert_eq!(ns.sessions().pin("pinned", Tier::Dram, &call).await.unwrap().pinned, Some(Tier::Dram));
    pressure(&ns, 100).await;
    assert_eq!(in_dram(&ns, "pinned").await, 12);
    assert_eq!(in_dram(&ns, "for a while").await, 12);
    assert_eq!(in_dram(&ns, "other").await, 0, "there was no pressure");
    assert_eq!(ns.sessions().unpin("for a while", &call).await.unwrap().pinned, None);
    // Blocks that are appended later are pinned too.
    let more = payload::prefix(3, 8);
    super::super::store(&ns, &more, BYTES, Durability::Cached).await;
    append(&ns, "pinned", 12, &more).await.unwrap();
    pressure(&ns, 200).await;
    assert_eq!(in_dram(&ns, "pinned").await, 20);
    assert_eq!(in_dram(&ns, "for a while").await, 0, "the session must not be pinned any more");
    // After a restart, the session must be loaded again and stay in DRAM.
    node.kill();
    super::super::restart::forget_memory(&node);
    node.options_mut().nvme = "warm_bytes_per_s = 0\n".into();
    node.restart();
    let client = node.client().await;
    let ns = super::super::namespace(&client, &layouts::any_size(1 << 20)).await;
    assert_eq!(ns.sessions().get("pinned", &call).await.unwrap().pinned, Some(Tier::Dram));
    leaks::wait_for_stats(&client, "the session is loaded again", |s| leaks::tier(s, Tier::Dram).parts >= 20).await;
    pressure(&ns, 300).await;
    assert_eq!(in_dram(&ns, "pinned").await, 20);
    // Blocks that are truncated are not pinned any more. At the end, no block is pinned.
    let pinned = async || client.stats(&call).await.unwrap().counters["kvkeep_pinned_blocks"];
    assert_eq!(pinned().await, 20);
    ns.sessions().truncate("pinned", 15, false, &call).await.unwrap();
    assert_eq!(pinned().await, 15);
    assert_eq!(ns.sessions().unpin("pinned", &call).await.unwrap().pinned, None);
    assert_eq!(pinned().await, 0);
    is_refused(ns.sessions().pin("pinned", Tier::Gpu, &call).await, ErrorKind::InvalidArgument);
}

#[tokio::test]
async fn more_pins_than_a_tenant_may_have_are_refused_by_name() {
    let node = Node::start(Options { limits: "max_pinned_blocks = 30\n".into(), ..Options::default() });
    let ns = namespace(&node).await;
    let (sessions, call) = (ns.sessions(), Call::default());
    filled(&ns, "a", Durability::Durable, 1, 20).await;
    filled(&ns, "b", Durability::Durable, 2, 11).await;
    sessions.pin("a", Tier::Dram, &call).await.unwrap();
    let refused = is_refused(sessions.pin("b", Tier::Nvme, &call).await, ErrorKind::TooLarge);
    assert_eq!(says(&refused, "limits.max_pinned_blocks"), "30");
    assert_eq!(sessions.get("b", &call).await.unwrap().pinned, None);
    // A pinned session must not grow beyond the limit either.
    let more = payload::prefix(3, 11);
    super::super::store(&ns, &more, BYTES, Durability::Cached).await;
    let refused = is_refused(append(&ns, "a", 20, &more).await, ErrorKind::TooLarge);
    assert_eq!(says(&refused, "limits.max_pinned_blocks"), "30");
    assert_eq!(append(&ns, "a", 20, &more[..10]).await.unwrap().blocks, 30);
    sessions.unpin("a", &call).await.unwrap();
    append(&ns, "a", 30, &more[10..]).await.unwrap();
    sessions.pin("b", Tier::Nvme, &call).await.unwrap();
}

#[tokio::test]
async fn a_restore_after_a_restart_brings_all_of_it_to_dram_and_its_lease_holds() {
    const BLOCKS: u64 = 24;
    let options = Options {
        dram_bytes: 64 << 20,
        nvme_bytes: 512 << 20,
        nvme: "warm_bytes_per_s = 0\n".into(),
        ..Options::default()
    };
    let mut node = Node::start(options);
    let ns = namespace(&node).await;
    let keys = payload::prefix(1, BLOCKS);
    open(&ns, "a", Durability::Durable).await;
    super::super::store(&ns, &keys, 1 << 20, Durability::Cached).await;
    let token_ids: Vec<u32> = (0..BLOCKS as u32 * layouts::TOKENS_PER_KEY + 5).collect();
    let wish = Append { keys: keys.clone(), token_ids, ..Append::default() };
    ns.sessions().append("a", &wish, &Call::default()).await.unwrap();
    node.kill();
    super::super::restart::forget_memory(&node);
    node.restart();
    let ns = namespace(&node).await;
    let call = Call::default();
    assert_eq!(in_dram(&ns, "a").await, 0, "it is on NVMe only");
    let wish = Restore { lease: Some(Duration::from_secs(60)), ..Restore::default() };
    let mut restoring = ns.sessions().restore("a", &wish, &call).await.unwrap();
    let (mut told, mut last) = (0, 0);
    while let Some(progress) = restoring.progress().await.unwrap() {
        assert!(progress.blocks >= last && progress.total_blocks == BLOCKS, "{progress:?}");
        last = progress.blocks;
        told += 1;
    }
    let restored = restoring.finish().await.unwrap();
    assert!(told > 0, "there was no report of the progress");
    assert!(restored.is_whole() && !restored.late, "{restored:?}");
    assert_eq!((restored.usable_blocks, restored.progress.bytes), (BLOCKS, BLOCKS << 20));
    assert_eq!(restored.progress.total_bytes, BLOCKS << 20);
    assert_eq!((restored.compute_from_token, restored.tokens), (384, 389));
    assert_eq!(in_dram(&ns, "a").await, BLOCKS as usize);
    // The session is leased, so it must stay although much more is stored.
    let lease = restored.lease.expect("a lease was asked for");
    pressure(&ns, 100).await;
    assert_eq!(in_dram(&ns, "a").await, BLOCKS as usize, "leased and gone");
    let items: Vec<_> = keys.iter().map(|k| kvkeep_client::GetItem::of(k.clone())).collect();
    assert!(ns.get(&items, Some(lease), &call).await.unwrap().iter().all(|p| p.is_hit()));
    ns.release(&[lease], &[], &call).await.unwrap();
    leaks::nothing_is_held(&node.client().await).await;
}

/// The restore ends when DRAM is full. The blocks that were loaded stay in DRAM, and the reply says that some are missing.
#[tokio::test]
async fn a_session_larger_than_dram_is_restored_as_far_as_it_fits_and_the_reply_says_so() {
    const BLOCKS: u64 = 90;
    let options = Options { dram_bytes: 64 << 20, nvme_bytes: 512 << 20, ..Options::default() };
    let node = Node::start(options);
    let ns = namespace(&node).await;
    open(&ns, "a", Durability::Durable).await;
    let keys = payload::prefix(1, BLOCKS);
    for (n, some) in keys.chunks(10).enumerate() {
        super::super::store(&ns, some, 1 << 20, Durability::Cached).await;
        append(&ns, "a", n as u64 * 10, some).await.unwrap();
    }
    let wish = Restore { lease: Some(Duration::from_secs(60)), ..Restore::default() };
    let call = Call::default();
    let restored = ns.sessions().restore("a", &wish, &call).await.unwrap().finish().await.unwrap();
    assert!(!restored.late && !restored.is_whole(), "{restored:?}");
    assert!(restored.progress.blocks < BLOCKS && restored.missing.is_empty(), "{restored:?}");
    assert_eq!(restored.usable_blocks, BLOCKS, "all blocks are on NVMe");
    let manifest = ns.sessions().manifest_all("a", &Call::default()).await.unwrap();
    let head = manifest.iter().take_while(|p| p.tier == Some(Tier::Dram)).count() as u64;
    assert!(head > BLOCKS / 3, "the first blocks are in DRAM: {head} of {}", restored.progress.blocks);
    assert_eq!(found(&ns, &keys, 1 << 20).await, BLOCKS as usize);
}

#[tokio::test]
async fn a_restore_without_a_block_says_which_why_and_from_which_token_to_compute() {
    let node = Node::start(Options::default());
    let ns = namespace(&node).await;
    let keys = filled(&ns, "a", Durability::Durable, 1, 40).await;
    let call = Call::default();
    ns.remove(&[&keys[20..23], &keys[30..31]].concat(), &call).await.unwrap();
    let restored = ns.sessions().restore("a", &Restore::default(), &call).await.unwrap().finish().await.unwrap();
    assert_eq!((restored.usable_blocks, restored.compute_from_token), (20, 320));
    assert_eq!((restored.progress.blocks, restored.late, restored.weights_current), (20, false, true));
    let runs: Vec<_> = restored.missing.iter().map(|r| (r.first_block, r.count, r.reason)).collect();
    assert_eq!(runs, [(20, 3, Some(MissReason::Removed)), (30, 1, Some(MissReason::Removed))]);
    assert!(restored.missing.iter().all(|r| r.why == "it was removed"), "{restored:?}");
    // After these blocks are stored again, the session is complete, because it refers to blocks by their keys.
    super::super::store(&ns, &[&keys[20..23], &keys[30..31]].concat(), BYTES, Durability::Cached).await;
    let restored = ns.sessions().restore("a", &Restore::default(), &call).await.unwrap().finish().await.unwrap();
    assert!(restored.is_whole(), "{restored:?}");
    is_refused(
        ns.sessions().restore("none", &Restore::default(), &call).await.unwrap().finish().await,
        ErrorKind::UnknownSession,
    );
}

#[tokio::test]
async fn new_weights_take_the_token_ids_over_and_the_session_begins_again() {
    let mut node = Node::start(Options::default());
    let ns = namespace(&node).await;
    let call = Call::default();
    filled(&ns, "a", Durability::Durable, 1, 10).await;
    let token_ids: Vec<u32> = (0..170).collect();
    let tokens = Append { from_block: 10, token_ids: token_ids.clone(), ..Append::default() };
    ns.sessions().append("a", &tokens, &call).await.unwrap();
    let new = ns.update_weights("weights-2", &call).await.unwrap();
    let new: Namespace = ns.client().attach(new.handle);

    let sessions = new.sessions();
    let info = sessions.get("a", &call).await.unwrap();
    assert_eq!((info.weights_current, info.blocks, info.tokens), (false, 10, 170));
    let restored = sessions.restore("a", &Restore::default(), &call).await.unwrap().finish().await.unwrap();
    assert_eq!((restored.weights_current, restored.usable_blocks, restored.compute_from_token), (false, 0, 0));
    assert_eq!(restored.missing[0].reason, Some(MissReason::Weights));
    assert_eq!(restored.missing[0].count, 10);
    assert_eq!(sessions.tokens_all("a", &call).await.unwrap().ids, token_ids);
    let keys: Vec<Bytes> = payload::prefix(7, 10);
    super::super::store(&new, &keys, BYTES, Durability::Cached).await;
    is_refused(append(&new, "a", 10, &keys).await, ErrorKind::StaleWeights);
    is_refused(append(&ns, "a", 10, &keys).await, ErrorKind::StaleWeights);
    is_refused(sessions.truncate("a", 5, true, &call).await, ErrorKind::StaleWeights);
    is_refused(ns.sessions().truncate("a", 0, true, &call).await, ErrorKind::StaleWeights);

    let cut = sessions.truncate("a", 0, true, &call).await.unwrap();
    assert_eq!((cut.weights_current, cut.blocks, cut.tokens), (true, 0, 170));
    assert_eq!(append(&new, "a", 0, &keys).await.unwrap().blocks, 10);
    node.kill();
    node.restart();
    let new = node.client().await.attach(new.handle);
    let restored = new.sessions().restore("a", &Restore::default(), &call).await.unwrap().finish().await.unwrap();
    assert!(restored.is_whole() && restored.usable_blocks == 10, "{restored:?}");
    assert_eq!(new.sessions().tokens_all("a", &call).await.unwrap().ids, token_ids);
}

/// A finished session must leave DRAM before its memory is needed. It must stay on NVMe, and `explain` must show its value
/// for the eviction policy.
#[tokio::test]
async fn a_finished_session_leaves_dram_early_and_can_be_restored() {
    let options = Options { dram_bytes: 128 << 20, nvme_bytes: 512 << 20, ..Options::default() };
    let node = Node::start(options);
    let client = node.client().await;
    let ns = super::super::namespace(&client, &layouts::any_size(1 << 20)).await;
    let call = Call::default();
    filled(&ns, "finished", Durability::Durable, 1, 12).await;
    filled(&ns, "goes on", Durability::Durable, 2, 12).await;
    assert_eq!((in_dram(&ns, "finished").await, in_dram(&ns, "goes on").await), (12, 12));
    assert_eq!(ns.sessions().hint("finished", &[SessionHint::Finished], &call).await.unwrap(), 12);
    eventually("the session leaves DRAM", async || in_dram(&ns, "finished").await == 0).await;
    assert_eq!(in_dram(&ns, "goes on").await, 12, "the memory of the other session was not needed");
    assert_eq!(client.stats(&call).await.unwrap().counters["kvkeep_finished_blocks_total"], 12);
    let explained = ns.explain(&payload::prefix(1, 1)[0], &call).await.unwrap();
    let demoted = explained.history.iter().find(|h| h.what == "demoted").expect("a block was demoted");
    assert!(demoted.index_value.is_some_and(|worth| worth >= 0.0), "{demoted:?}");
    assert!(explained.block.and_then(|p| p.index_value).is_some());

    // This session is not stored. A request has named it, and the hint comes afterwards.
    let keys = payload::prefix(3, 12);
    super::super::store(&ns, &keys, BYTES, Durability::Cached).await;
    is_refused(ns.sessions().hint("named", &[SessionHint::Finished], &call).await, ErrorKind::UnknownSession);
    let info = RequestInfo { session: convert::session_number("named"), ..RequestInfo::default() };
    ns.lookup(&LookupQuery::of(keys), &Call { info, ..Call::default() }).await.unwrap();
    assert_eq!(ns.sessions().hint("named", &[SessionHint::Finished], &call).await.unwrap(), 12);
    eventually("the blocks leave DRAM", async || {
        client.stats(&call).await.unwrap().counters["kvkeep_finished_blocks_total"] >= 24
    })
    .await;

    // After the restore, the session is in use again and must stay in DRAM.
    let restored = ns.sessions().restore("finished", &Restore::default(), &call).await.unwrap().finish().await.unwrap();
    assert!(restored.is_whole(), "{restored:?}");
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(in_dram(&ns, "finished").await, 12);
}

/// Two sessions are used in the same way. The one with a high priority must stay in DRAM while the other is evicted, also
/// after a restart, until its priority is lowered.
#[tokio::test]
async fn of_two_sessions_used_alike_the_one_with_a_low_priority_is_evicted() {
    let options = Options { dram_bytes: 64 << 20, nvme_bytes: 512 << 20, ..Options::default() };
    let node = Node::start(options);
    let client = node.client().await;
    let ns = super::super::namespace(&client, &layouts::any_size(1 << 20)).await;
    let call = Call::default();
    // The session with the high priority is the older one, so it would be evicted first without the priority.
    filled(&ns, "high", Durability::Durable, 1, 8).await;
    filled(&ns, "low", Durability::Durable, 2, 8).await;
    assert_eq!(ns.sessions().hint("high", &[SessionHint::Priority(1)], &call).await.unwrap(), 8);
    ns.sessions().hint("low", &[SessionHint::Priority(-1)], &call).await.unwrap();
    assert_eq!(ns.sessions().get("low", &call).await.unwrap().priority, -1);
    let worth = async |prefix: u64| {
        let explained = ns.explain(&payload::prefix(prefix, 1)[0], &call).await.unwrap();
        explained.block.and_then(|p| p.index_value).expect("the session is cached")
    };
    let mut round = 100;
    while in_dram(&ns, "low").await > 0 {
        pressure_of(&ns, round, 1).await;
        round += 1;
        assert!(round < 200, "the session with the low priority was never evicted");
    }
    assert_eq!(in_dram(&ns, "high").await, 8, "worth {} beside {}", worth(1).await, worth(2).await);
    // Blocks that are appended later get the priority of their session.
    let more = payload::prefix(3, 1);
    super::super::store(&ns, &more, BYTES, Durability::Cached).await;
    let before = worth(3).await;
    append(&ns, "high", 8, &more).await.unwrap();
    assert!(worth(3).await > 2.0 * before, "{} beside {before}", worth(3).await);
}
