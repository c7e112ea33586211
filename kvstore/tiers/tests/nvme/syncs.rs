//! For every sync and flush of the store, a test shows that data is lost without it, and not with it.

use kvkeep_core::types::Durability;
use kvkeep_tiers::io::sim::SimOp;
use kvkeep_tiers::nvme::EntryDecision;
use kvkeep_tiers::nvme::PAGE_BYTES;
use kvkeep_tiers::nvme::config::SyncReason;
use kvkeep_tiers::nvme::record::RecordHeader;
use kvkeep_tiers::nvme::source::ReadResult;
use kvkeep_waiting::eventually;

use crate::harness::{Rig, SEGMENT_BYTES, part, promise, settle};
use crate::seeds::seeds;

const SEEDS: u64 = 24;

/// Runs `story` with many seeds, with the sync and without it. It returns whether the promise was kept.
async fn red_without<F: Future<Output = bool>>(point: SyncReason, story: impl Fn(Rig, u64) -> F) {
    for seed in seeds(0..SEEDS) {
        assert!(story(Rig::new(2, seed), seed).await, "seed {seed}: the promise is broken with every sync in place");
    }
    for seed in 0..SEEDS {
        if !story(Rig::new(2, seed).without(point), seed).await {
            return;
        }
    }
    panic!("nothing was lost without {point:?} in {SEEDS} seeds: the test does not detect it");
}

#[tokio::test]
async fn a_durable_put_flushes_the_device() {
    red_without(SyncReason::PutFlush, async |mut rig, seed| {
        let store = rig.open();
        let b = part(1, 1, 50_000, Durability::Durable);
        let place = b.put(&store).await.unwrap();
        rig.cut(store, seed);
        matches!(b.get(&rig.open(), place).await, ReadResult::Ok { .. })
    })
    .await;
}

#[tokio::test]
async fn a_durable_put_syncs_the_index() {
    red_without(SyncReason::PutSync, async |mut rig, seed| {
        let store = rig.open();
        // The first put after a start syncs the sequence mark. So the second one is needed to show its own sync.
        part(0, 1, 5_000, Durability::Cached).put(&store).await.unwrap();
        let b = part(1, 1, 50_000, Durability::Durable);
        let place = b.put(&store).await.unwrap();
        rig.cut(store, seed);
        matches!(b.get(&rig.open(), place).await, ReadResult::Ok { .. })
    })
    .await;
}

#[tokio::test]
async fn a_class_that_rises_flushes_the_device() {
    red_without(SyncReason::DurableFlush, async |mut rig, seed| {
        let store = rig.open();
        let b = part(1, 1, 50_000, Durability::Cached);
        let place = b.put(&store).await.unwrap();
        store.set_promise(&[b.copy_at(place)], promise(Durability::Durable)).await.unwrap();
        rig.cut(store, seed);
        matches!(b.get(&rig.open(), place).await, ReadResult::Ok { .. })
    })
    .await;
}

#[tokio::test]
async fn a_class_that_rises_syncs_the_index() {
    red_without(SyncReason::PromiseSync, async |mut rig, seed| {
        let store = rig.open();
        let b = part(1, 1, 50_000, Durability::Cached);
        let place = b.put(&store).await.unwrap();
        store.set_promise(&[b.copy_at(place)], promise(Durability::Durable)).await.unwrap();
        rig.cut(store, seed);
        b.entry(&rig.open()).is_some_and(|e| e.meta.durability == Durability::Durable)
    })
    .await;
}

/// Without the sync, the freed part returns after the power cut, in an extent that was reused meanwhile.
#[tokio::test]
async fn a_free_syncs_the_index_before_the_extent_is_reused() {
    red_without(SyncReason::FreeSync, async |mut rig, seed| {
        let store = rig.open();
        let old = part(1, 1, 50_000, Durability::Durable);
        let place = old.put(&store).await.unwrap();
        assert_eq!(store.free(&[old.copy_at(place)]).await.unwrap(), 1);
        let new = part(2, 2, 50_000, Durability::Cached);
        new.put(&store).await.unwrap();
        rig.cut_index_short(store, seed);
        old.entry(&rig.open()).is_none()
    })
    .await;
}

/// Without the sync, the part returns, which also shows that the eviction has none of its own.
#[tokio::test]
async fn a_part_that_is_removed_after_its_eviction_stays_removed() {
    red_without(SyncReason::EvictionSync, async |mut rig, seed| {
        let store = rig.open();
        let old = part(1, 1, 50_000, Durability::Cached);
        let place = old.put(&store).await.unwrap();
        store.flush_all().await.unwrap();
        assert_eq!(store.evict(&[old.copy_at(place)]).await.unwrap(), 1);
        store.free(&[]).await.unwrap();
        rig.cut_index_short(store, seed);
        old.entry(&rig.open()).is_none()
    })
    .await;
}

/// Without the sync, the index may refer to the replaced copy again, which a third part has overwritten.
#[tokio::test]
async fn a_superseded_copy_is_gone_from_the_index_before_its_extent_is_reused() {
    red_without(SyncReason::SupersedeSync, async |mut rig, seed| {
        let store = rig.open();
        let (old, new) = (part(1, 1, 50_000, Durability::Cached), part(1, 2, 50_000, Durability::Cached));
        let old_place = old.put(&store).await.unwrap();
        store.flush_all().await.unwrap();
        new.put(&store).await.unwrap();
        settle(&store).await;
        let third = part(3, 3, 50_000, Durability::Cached);
        let third_place = third.put(&store).await.unwrap();
        let reused = third_place.raw() >> 26 == old_place.raw() >> 26;
        assert!(reused, "the third part is in the extent of the first one");
        rig.cut_index_short(store, seed);
        old.entry(&rig.open()).is_none_or(|e| e.place != old_place)
    })
    .await;
}

/// An entry that the visitor has dropped at an open must not return at the next one.
#[tokio::test]
async fn an_open_syncs_what_it_dropped() {
    red_without(SyncReason::OpenSync, async |mut rig, seed| {
        let store = rig.open();
        let b = part(1, 1, 50_000, Durability::Durable);
        b.put(&store).await.unwrap();
        store.close().await.unwrap();
        drop(store);
        let (store, report) = rig.open_with(&mut |_| EntryDecision::Drop);
        assert_eq!(report.dropped_unwanted, 1);
        rig.cut_index_short(store, seed);
        b.entry(&rig.open()).is_none()
    })
    .await;
}

/// Headers on the device can be newer than everything in the index. Still, no sequence is used twice.
#[tokio::test]
async fn a_sequence_is_never_used_twice() {
    red_without(SyncReason::MarkSync, async |mut rig, seed| {
        let store = rig.open();
        for n in 0..5 {
            part(n, 1, 30_000, Durability::Cached).put(&store).await.unwrap();
        }
        rig.cut_index_short(store, seed);
        let segment = rig.disk.contents(&rig.first_segment());
        let newest =
            segment.chunks(PAGE_BYTES).filter_map(|page| RecordHeader::decode(page).ok()).map(|h| h.sequence).max();
        let store = rig.open();
        let b = part(9, 1, 30_000, Durability::Cached);
        b.put(&store).await.unwrap();
        newest.is_none_or(|newest| b.entry(&store).unwrap().sequence > newest)
    })
    .await;
}

#[tokio::test]
async fn flush_all_flushes_the_device() {
    red_without(SyncReason::AllFlush, async |mut rig, seed| {
        let store = rig.open();
        let b = part(1, 1, 50_000, Durability::Cached);
        let place = b.put(&store).await.unwrap();
        store.flush_all().await.unwrap();
        rig.cut(store, seed);
        matches!(b.get(&rig.open(), place).await, ReadResult::Ok { .. })
    })
    .await;
}

#[tokio::test]
async fn flush_all_syncs_the_index() {
    red_without(SyncReason::AllSync, async |mut rig, seed| {
        let store = rig.open();
        let b = part(1, 1, 50_000, Durability::Cached);
        let place = b.put(&store).await.unwrap();
        store.flush_all().await.unwrap();
        rig.cut(store, seed);
        matches!(b.get(&rig.open(), place).await, ReadResult::Ok { .. })
    })
    .await;
}

/// A running read keeps its extent: a put during the read uses another one, and the read returns the right bytes.
#[tokio::test]
async fn a_freed_extent_is_not_reused_while_it_is_read() {
    let rig = Rig::new(1, 1);
    let store = rig.open();
    let len = (SEGMENT_BYTES / 2) as u32 - PAGE_BYTES as u32;
    let old = part(1, 1, len, Durability::Cached);
    let place = old.put(&store).await.unwrap();
    rig.disk.hold(&[SimOp::Read]);
    let reading = tokio::spawn({
        let (store, old) = (store.clone(), old.clone());
        async move { old.get(&store, place).await }
    });
    eventually("the read reaches the disk", async || rig.disk.held() >= 1).await;
    assert_eq!(store.free(&[old.copy_at(place)]).await.unwrap(), 1);
    assert_eq!(store.usage().leaving_bytes, u64::from(len) + PAGE_BYTES as u64);
    let new = part(2, 2, len, Durability::Cached);
    let new_place = new.put(&store).await.unwrap();
    assert_ne!(new_place.raw() >> 26, place.raw() >> 26);
    rig.disk.release();
    assert!(matches!(reading.await.unwrap(), ReadResult::Ok { .. }));
    assert_eq!(store.usage().leaving_bytes, 0);
    // Now the extent is free, and the next part fits into it.
    part(3, 3, len, Durability::Cached).put(&store).await.unwrap();
    crate::harness::check(&store);
}
