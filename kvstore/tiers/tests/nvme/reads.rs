//! What a read compares, and which bytes it reads.

use std::sync::Arc;

use kvkeep_core::error::ErrorKind;
use kvkeep_core::ids::{GroupId, Key, Version, WeightsVersion};
use kvkeep_core::types::Durability;
use kvkeep_core::{NvmePlace, PartMeta};
use kvkeep_tiers::io::IoBuf;
use kvkeep_tiers::nvme::source::{ExpectedPart, ReadResult};
use kvkeep_tiers::nvme::{NvmeStore, padded};
use parking_lot::Mutex;

use crate::harness::{Block, Rig, part, promise};
use crate::seeds::seeds;

#[tokio::test]
async fn blocks_of_every_shape_come_back() {
    let rig = Rig::new(8, 1);
    let store = rig.open();
    for (n, len) in [1, 1023, 3776, 3777, 4096, 65_535, 65_536, 65_537, 200_000].into_iter().enumerate() {
        let b = part(n as u32, 1, len, Durability::Cached);
        let place = b.put(&store).await.unwrap();
        b.must_read(&store, place).await;
    }
}

#[tokio::test]
async fn a_buffer_that_does_not_fit_is_refused() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    let b = part(1, 1, 100_000, Durability::Cached);
    let place = b.put(&store).await.unwrap();
    for bytes in [0, 4096, 98_304, 106_496] {
        let read = store.copy_at(place).read(&b.expect(), IoBuf::alloc(bytes)).await;
        assert!(matches!(&read, ReadResult::Io(e) if e.kind() == ErrorKind::InvalidArgument), "{bytes}: {read:?}");
    }
    b.must_read(&store, place).await;
}

/// If a caller expects wrong metadata, the read is a miss, and the part stays unchanged.
#[tokio::test]
async fn a_read_that_expects_another_block_is_stale_and_harms_nothing() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    let b = part(1, 5, 60_000, Durability::Cached);
    let place = b.put(&store).await.unwrap();
    let right = b.expect();
    let mut other_id = right.id;
    other_id.group = GroupId(9);
    let mut other_handle = right.handle;
    other_handle.weights_version = WeightsVersion(2);
    let wrongs = [
        ExpectedPart { id: other_id, ..right.clone() },
        ExpectedPart { handle: other_handle, ..right.clone() },
        ExpectedPart { key: Some(Key::new(b"another").unwrap()), ..right.clone() },
        ExpectedPart { version: Version(6), ..right.clone() },
        ExpectedPart { len: right.len - 1, ..right.clone() },
    ];
    for wrong in wrongs {
        let read = store.copy_at(place).read(&wrong, IoBuf::alloc(padded(wrong.len))).await;
        assert!(matches!(read, ReadResult::Stale), "{wrong:?}: {read:?}");
    }
    b.must_read(&store, place).await;
    let no_key = ExpectedPart { key: None, ..right };
    assert!(matches!(store.copy_at(place).read(&no_key, IoBuf::alloc(padded(60_000))).await, ReadResult::Ok { .. }));
}

#[tokio::test]
async fn a_place_that_no_store_made_is_stale() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    let b = part(1, 1, 60_000, Durability::Cached);
    let place = b.put(&store).await.unwrap();
    for raw in [1, u64::MAX, place.raw() + 1, place.raw() + (1 << 26), place.raw() + (1 << 48)] {
        let read = b.get(&store, NvmePlace::from_raw(raw).unwrap()).await;
        assert!(matches!(read, ReadResult::Stale), "{raw:#x}: {read:?}");
    }
    b.must_read(&store, place).await;
}

#[tokio::test]
async fn a_superseded_copy_is_stale_and_the_new_one_is_read() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    let old = part(1, 1, 60_000, Durability::Durable);
    let new = part(1, 2, 60_000, Durability::Cached);
    let old_place = old.put(&store).await.unwrap();
    let new_place = new.put(&store).await.unwrap();
    assert!(matches!(old.get(&store, old_place).await, ReadResult::Stale));
    new.must_read(&store, new_place).await;
    assert_eq!(new.entry(&store).unwrap().meta.durability, Durability::Durable, "the promises for the key still apply");
    assert_eq!(store.free(&[old.copy_at(old_place)]).await.unwrap(), 0, "a late free of the old copy");
    new.must_read(&store, new_place).await;
}

/// A cached part is never flushed. If a power cut removes it, this does not count as damage.
#[tokio::test]
async fn a_cache_block_torn_by_a_cut_is_a_miss_without_quarantine() {
    let mut torn = 0;
    for seed in seeds(0..20) {
        let mut rig = Rig::new(2, seed);
        let store = rig.open();
        let b = part(1, 1, 60_000, Durability::Cached);
        let place = b.put(&store).await.unwrap();
        // The index survives, because a durable part in the other segment has synced it.
        let other = part(2, 1, 210_000, Durability::Cached);
        let at = other.put(&store).await.unwrap();
        store.set_promise(&[other.copy_at(at)], promise(Durability::Durable)).await.unwrap();
        rig.disk = rig.disk.cut(seed);
        drop(store);
        let store = rig.open();
        match b.get(&store, place).await {
            ReadResult::Ok { .. } => {}
            ReadResult::Stale => torn += 1,
            other => panic!("{other:?}"),
        }
        assert_eq!(store.usage().quarantined_bytes, 0);
    }
    assert!(torn > 5, "the disk must have torn some pages");
}

#[tokio::test]
async fn two_blocks_of_one_key_in_two_groups_are_two_blocks() {
    let rig = Rig::new(2, 1);
    let store = rig.open();
    let a = part(1, 1, 60_000, Durability::Cached);
    let mut b = part(1, 2, 50_000, Durability::Cached);
    b.meta = PartMeta { id: kvkeep_core::PartId { group: GroupId(1), ..b.meta.id }, ..b.meta };
    let (pa, pb) = (a.put(&store).await.unwrap(), b.put(&store).await.unwrap());
    a.must_read(&store, pa).await;
    b.must_read(&store, pb).await;
}

/// What a client finds in its zeroed memory after a direct read, whatever the result.
async fn seen_by_client(store: &NvmeStore, block: &Block, place: NvmePlace) -> Vec<u8> {
    let mut memory = IoBuf::alloc(padded(block.meta.len));
    let start = memory.as_mut_slice().as_mut_ptr();
    let len = memory.len();
    let memory = Arc::new(Mutex::new(memory));
    // SAFETY: the owner keeps the memory, which is examined only after the read.
    let into = unsafe { IoBuf::new(start, len, None, Arc::<Mutex<_>>::clone(&memory)) };
    store.copy_at(place).read_into_client(&block.expect(), into).await;
    memory.lock().as_slice().to_vec()
}

#[tokio::test]
async fn a_client_never_sees_the_part_that_has_taken_the_place_of_its_own() {
    const LEN: u32 = 124 << 10;
    let mut rig = Rig::new(2, 1);
    let store = rig.open();
    let [own, kept, foreign] = [1, 2, 3].map(|n| part(n, 1, LEN, Durability::Cached));
    let place = own.put(&store).await.unwrap();
    let kept_place = kept.put(&store).await.unwrap();
    store.flush_all().await.unwrap();
    store.evict(&[own.copy_at(place)]).await.unwrap();
    let foreign_place = foreign.put(&store).await.unwrap();
    assert_eq!(foreign_place.raw() >> 26, place.raw() >> 26, "the extent is reused");
    assert!(seen_by_client(&store, &own, place).await == [0; LEN as usize]);

    // A power cut takes the end of the index's log, but not the new bytes.
    rig.kill(store, 1);
    rig.index.cut(0);
    let store = rig.open();
    assert_eq!(own.entry(&store).unwrap().place, place);
    assert!(seen_by_client(&store, &own, place).await == [0; LEN as usize]);
    assert!(seen_by_client(&store, &kept, kept_place).await == kept.buffer().as_slice());

    // A clean stop does not bring the lost bytes back.
    store.close().await.unwrap();
    drop(store);
    let store = rig.open();
    assert_eq!(own.entry(&store).unwrap().place, place);
    assert!(seen_by_client(&store, &own, place).await == [0; LEN as usize]);
}
