//! Small parts that share pages, compressed parts, and devices of the version before.

use kvkeep_codec::synthetic::{ROW_VALUES, kv_cache};
use kvkeep_codec::{Codec, Encoding, Lossless, Rows};
use kvkeep_core::types::Durability;
use kvkeep_core::{ChunkSums, ErrorKind, NvmePlace};
use kvkeep_rocks::Store as _;
use kvkeep_tiers::io::sim::{DiskFault, SimOp};
use kvkeep_tiers::io::{Disk as _, IoBuf};
use kvkeep_tiers::nvme::header::PartHeader;
use kvkeep_tiers::nvme::source::ReadResult;
use kvkeep_tiers::nvme::{EntryDecision, IndexChange, IndexFamily, NvmeStore, Sequence, entry::index_key};

use crate::harness::{Block, Rig, SEGMENT_BYTES, check, part};
use crate::seeds::seeds;

/// Puts parts at the same time.
async fn put_together(store: &NvmeStore, parts: &[Block]) -> Vec<kvkeep_core::Result<NvmePlace>> {
    futures_util::future::join_all(parts.iter().map(|part| part.put(store))).await
}

fn parts(count: u32, len: u32, durability: Durability) -> Vec<Block> {
    (0..count).map(|n| part(n, 1, len, durability)).collect()
}

/// A device with segments of 16 MiB.
fn large_rig() -> Rig {
    let mut rig = Rig::new(256, 1);
    rig.config.segment_bytes = 64 * SEGMENT_BYTES;
    rig
}

fn with_kv(len: u32) -> Block {
    let mut block = part(1, 1, len, Durability::Durable);
    block.bytes = kv_cache(len as usize, 1);
    block.meta.sums = ChunkSums::of(&block.bytes);
    block
}

#[tokio::test]
async fn small_parts_lose_less_than_5_percent_to_headers_and_padding() {
    for len in [4096, 4097, 10_000, 16 << 10, 57_000, 64 << 10] {
        let rig = large_rig();
        let store = rig.open();
        let parts = parts(100, len, Durability::Cached);
        for (part, place) in parts.iter().zip(put_together(&store, &parts).await) {
            part.must_read(&store, place.unwrap()).await;
        }
        let usage = store.usage();
        assert!(usage.overhead_bytes * 20 < usage.used_bytes, "{len}: {usage:?}");
        // The largest parts fill 25 packs. This device does not wait for further parts, so it can also write a few short packs.
        assert!(rig.disk.counts().writes <= 30, "{len}: {:?}", rig.disk.counts());
        check(&store);
    }
}

#[tokio::test]
async fn tiny_durable_parts_between_cached_ones_do_not_take_the_space_for_large_parts() {
    let store = Rig::new(2, 1).open();
    let mut cached = Vec::new();
    for round in 0..8 {
        let mut parts: Vec<_> = (0..3).map(|n| part(4 * round + n, 1, 9000, Durability::Cached)).collect();
        parts.push(part(4 * round + 3, 1, 100, Durability::Durable));
        let places = put_together(&store, &parts).await;
        cached.extend(parts.iter().zip(places).take(3).map(|(part, place)| part.copy_at(place.unwrap())));
    }
    store.free(&cached).await.unwrap();
    part(100, 1, 240_000, Durability::Durable).put(&store).await.unwrap();
}

/// New parts fill the space of freed ones, and power cuts tear their pages. The neighbours that shared a page with the freed ones stay.
#[tokio::test]
async fn a_power_cut_during_later_writes_never_harms_a_durable_neighbour() {
    for seed in seeds(0..20) {
        let mut rig = Rig::new(1, seed);
        let store = rig.open();
        let first = parts(24, 10_000, Durability::Durable);
        let places = put_together(&store, &first).await;
        let (kept, freed): (Vec<_>, Vec<_>) = first.iter().zip(places).partition(|(part, _)| part.meta.index % 3 == 0);
        let copies: Vec<_> = freed.into_iter().map(|(part, place)| part.copy_at(place.unwrap())).collect();
        store.free(&copies).await.unwrap();
        let later: Vec<_> = (100..160).map(|n| part(n, 2, 3000, Durability::Cached)).collect();
        let results = put_together(&store, &later).await;
        assert!(results.iter().filter(|result| result.is_ok()).count() > 30, "packs must be cut to fit the holes");
        assert!(results.iter().filter_map(|result| result.as_ref().err()).all(|e| e.kind() == ErrorKind::Full));
        check(&store);
        rig.cut(store, seed);
        let store = rig.open();
        for (part, place) in kept {
            part.must_read(&store, place.unwrap()).await;
        }
    }
}

#[tokio::test]
async fn a_failed_write_fails_all_puts_of_its_pack() {
    for fault in [DiskFault::Error, DiskFault::NoSpace] {
        let rig = Rig::new(2, 1);
        let store = rig.open();
        rig.disk.inject(SimOp::Write, 0, fault);
        assert!(put_together(&store, &parts(5, 5000, Durability::Durable)).await.iter().all(Result::is_err));
        assert_eq!((store.usage().entries, store.usage().used_bytes), (0, 0));
        check(&store);
    }
}

#[tokio::test]
async fn a_flipped_bit_in_a_pack_loses_only_its_part() {
    let parts: Vec<_> = parts(3, 5000, Durability::Durable).into_iter().map(Block::of_bf16).collect();
    for byte in (0..3500).step_by(29) {
        let rig = Rig::new(1, 1);
        let store = rig.open();
        let places: Vec<_> = put_together(&store, &parts).await.into_iter().map(Result::unwrap).collect();
        let offset = parts[1].entry(&store).unwrap().extent().offset();
        rig.disk.flip_bit(&rig.first_segment(), (offset + byte) * 8 + byte % 8);
        assert!(matches!(parts[1].get(&store, places[1]).await, ReadResult::Corrupt(_)), "byte {byte}");
        store.close().await.unwrap();
        drop(store);
        let (store, report) = rig.open_with(&mut |_| EntryDecision::Yes);
        assert_eq!(report.quarantined, 1);
        parts[0].must_read(&store, places[0]).await;
        parts[2].must_read(&store, places[2]).await;
    }
}

#[tokio::test]
async fn every_lossless_codec_returns_the_bytes_of_the_put_after_a_restart() {
    for len in [4096, 57_001, 300_000, 3_500_000] {
        let block = with_kv(len);
        for (choice, codec) in Lossless::ALL.into_iter().zip([
            Codec::Bf16x3,
            Codec::Raw,
            Codec::Bf16x3,
            Codec::Bf16x4,
            Codec::Raw,
            Codec::ZstdHuf,
        ]) {
            let mut rig = large_rig();
            let store = rig.open();
            let place = store.put(&block.meta, block.buffer(), Encoding::Exact(choice), true).await.unwrap();
            rig.cut(store, 1);
            let store = rig.open();
            block.must_read(&store, place).await;
            let usage = store.usage().codecs[codec as usize];
            assert_eq!((usage.parts, usage.part_bytes), (1, u64::from(len)), "{choice:?} {len}");
            assert_eq!(usage.payload_bytes * 13 < usage.part_bytes * 10, codec != Codec::Raw, "{choice:?} {usage:?}");
            assert_eq!(store.usage().buffer_bytes, 0);
        }
    }
}

#[tokio::test]
async fn a_rounded_part_has_the_checksums_of_its_rounded_bytes() {
    let (rig, block) = (large_rig(), with_kv(1 << 20));
    let store = rig.open();
    let encoding = Encoding::Near(Rows::new(64, ROW_VALUES as u16).unwrap());
    let place = store.put(&block.meta, block.buffer(), encoding, true).await.unwrap();
    let ReadResult::Ok { meta, payload } = store.copy_at(place).read(&block.expect(), IoBuf::alloc(1 << 20)).await
    else {
        panic!("the part was not read")
    };
    assert!(meta.sums.matches(payload.as_slice()) && meta.sums != block.meta.sums);
    assert_eq!(store.usage().codecs[Codec::Int8g as usize].parts, 1);
}

/// The test writes what version 3 has written: a small part with whole pages, its entry, and a quarantined page.
#[tokio::test]
async fn a_device_of_the_version_before_keeps_its_parts() {
    let rig = Rig::new(1, 1);
    let store = rig.open();
    let old = part(1, 1, 1000, Durability::Durable);
    let place = old.put(&store).await.unwrap();
    let mut value = old.entry(&store).unwrap().encode();
    store.free(&[old.copy_at(place)]).await.unwrap();
    store.close().await.unwrap();
    drop(store);
    let with_crc = |key: &[u8], mut value: Vec<u8>| {
        value[4..8].fill(0);
        let crc = crc32fast::hash(&[key, &value].concat());
        value[4..8].copy_from_slice(&crc.to_le_bytes());
        value
    };
    let (sequence, page) = (0x123_4567u64, 5u64);
    let mut pages = IoBuf::alloc(4096);
    PartHeader { meta: old.meta.clone(), sequence: Sequence(sequence) }.encode(pages.as_mut_slice());
    pages.as_mut_slice()[320..1320].copy_from_slice(&old.bytes);
    let file = rig.disk.open(&rig.first_segment()).unwrap().0;
    rig.disk.write(file, page * 4096, pages).await.1.unwrap();
    value[0] = 2;
    value[8..24].copy_from_slice(&[(1 << 48 | page << 26 | sequence).to_le_bytes(), sequence.to_le_bytes()].concat());
    value[36..40].copy_from_slice(&1u32.to_le_bytes());
    value[64..72].fill(0);
    let key = index_key(old.meta.handle, old.meta.id);
    rig.index.tamper(IndexChange::Put(IndexFamily, key.to_vec(), with_crc(&key, value)));
    let mut device = rig.index.get(IndexFamily, b"d").unwrap().unwrap();
    device[0] = 3;
    rig.index.tamper(IndexChange::Put(IndexFamily, b"d".to_vec(), with_crc(&[], device)));
    let key = [b'q', 0, 1, 0, 0, 0, 7];
    let crc = crc32fast::hash(&[&key[..], &[1, 0, 0, 0]].concat());
    rig.index.tamper(IndexChange::Put(IndexFamily, key.to_vec(), [[1, 0, 0, 0], crc.to_le_bytes()].concat()));

    let store = rig.open();
    let place = old.entry(&store).unwrap().place;
    old.must_read(&store, place).await;
    assert_eq!((store.usage().used_bytes, store.usage().quarantined_bytes), (4096, 4096));
    assert_eq!(rig.index.get(IndexFamily, b"d").unwrap().unwrap()[0], 4);
    assert_eq!(store.free(&[old.copy_at(place)]).await.unwrap(), 1);
    assert_eq!(store.usage().free_bytes, SEGMENT_BYTES - 4096);
}
