//! A device that is opened with a lower capacity gives its files back, and keeps every durable part.

use kvkeep_core::error::{Error, ErrorKind};
use kvkeep_core::types::Durability;
use kvkeep_rocks::StoreFault;
use kvkeep_tiers::io::Disk as _;
use kvkeep_tiers::io::sim::{Dice, DiskFault, SimOp};

use crate::harness::{Block, Rig, SEGMENT_BYTES, part};
use crate::seeds::seeds;

const MIB: u64 = 1 << 20;
const SEGMENTS: u64 = 16;
/// The capacity after the shrink. It ends within a segment.
const SMALL: u64 = 9 * SEGMENT_BYTES + SEGMENT_BYTES / 2;

/// Fills a device with packs, compressed records and parts with whole pages. About a fifth of them are durable.
async fn filled(seed: u64) -> (Rig, Vec<Block>) {
    let mut rig = Rig::new(SEGMENTS, seed);
    let mut dice = Dice::new(seed);
    let mut blocks = Vec::new();
    let store = rig.open();
    while store.usage().used_bytes < SEGMENTS * SEGMENT_BYTES * 3 / 4 {
        let numbers = blocks.len() as u32..blocks.len() as u32 + 6;
        let batch = numbers.map(|n| {
            let len = [1 + dice.below(3000), 1 + dice.below(40_000), 100_000][dice.below(7) as usize / 3] as u32;
            let block = part(n, 1, len, if dice.one_in(5) { Durability::Durable } else { Durability::Cached });
            if dice.one_in(2) { block.of_bf16() } else { block }
        });
        let batch: Vec<_> = batch.collect();
        futures_util::future::join_all(batch.iter().map(|block| block.put(&store))).await;
        blocks.extend(batch);
    }
    blocks.retain(|block| block.entry(&store).is_some());
    store.close().await.unwrap();
    rig.kill(store, seed);
    rig.config.capacity_bytes = SMALL;
    (rig, blocks)
}

fn file_bytes(rig: &Rig) -> u64 {
    rig.disk.list().unwrap().iter().map(|(_, bytes)| bytes).sum()
}

/// Reads every part of the index, which must have all durable ones. Returns the number of cached parts.
async fn read_all(rig: &Rig, blocks: &[Block]) -> usize {
    let store = rig.open();
    let mut cached = 0;
    for block in blocks {
        let entry = block.entry(&store);
        let is_cached = block.meta.durability == Durability::Cached;
        assert!(entry.is_some() || is_cached, "the durable part {} is lost", block.meta.index);
        if let Some(entry) = entry {
            block.must_read(&store, entry.place).await;
            cached += usize::from(is_cached);
        }
    }
    cached
}

#[tokio::test]
async fn a_crash_or_power_cut_at_any_step_of_a_shrink_loses_no_durable_part() {
    for (seed, op) in seeds(1..5).zip([SimOp::Read, SimOp::Write, SimOp::Flush, SimOp::Remove]) {
        for step in 0.. {
            let (mut rig, blocks) = filled(seed).await;
            let store = rig.open();
            rig.disk.inject(op, step, DiskFault::Error);
            let shrunk = store.shrink();
            if step % 3 == 2 {
                rig.disk = rig.disk.kill(step);
            } else {
                rig.disk = rig.disk.cut(step);
                rig.index.cut(if step % 3 == 0 { 0 } else { rig.index.unsynced() });
            }
            read_all(&rig, &blocks).await;
            if let Ok(report) = shrunk {
                assert!(step > 0 && report.moved_parts > 0 && report.evicted_parts > 0, "{op:?} {step}: {report:?}");
                assert_eq!(file_bytes(&rig), SMALL);
                break;
            }
            rig.open().shrink().unwrap();
            assert!(read_all(&rig, &blocks).await > 0, "cached parts that are not in the way must stay");
            assert_eq!(file_bytes(&rig), SMALL);
        }
    }
}

#[tokio::test]
async fn a_shrink_overwrites_nothing_before_the_index_is_synced() {
    let (mut rig, blocks) = filled(5).await;
    let store = rig.open();
    let writes = rig.disk.counts().writes;
    rig.index.fail_next(StoreFault::Sync);
    assert_eq!(store.shrink().unwrap_err().kind(), ErrorKind::Io);
    assert_eq!(rig.disk.counts().writes, writes);
    rig.disk = rig.disk.cut(5);
    rig.index.cut(0);
    read_all(&rig, &blocks).await;
}

fn smallest(error: &Error) -> u64 {
    let text = error.to_string();
    text.split_once("smallest=").unwrap().1.split_once("MiB").unwrap().0.parse::<u64>().unwrap() * MIB
}

#[tokio::test]
async fn a_refused_shrink_changes_nothing_and_names_a_capacity_that_works() {
    for seed in seeds(10..20) {
        let (mut rig, blocks) = filled(seed).await;
        let cached = read_all(&rig, &blocks).await;
        let bytes = file_bytes(&rig);
        rig.config.capacity_bytes = SEGMENT_BYTES;
        let refused = rig.open().shrink().unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Config);
        assert_eq!((read_all(&rig, &blocks).await, file_bytes(&rig)), (cached, bytes));
        rig.config.capacity_bytes = smallest(&refused);
        assert!(smallest(&refused) < bytes, "{refused}");
        rig.open().shrink().unwrap();
        read_all(&rig, &blocks).await;
        assert_eq!(file_bytes(&rig), smallest(&refused));
    }
}

#[tokio::test]
async fn quarantined_extents_stay_out_of_use_or_go_with_their_segment() {
    let (rig, mut blocks) = filled(21).await;
    let store = rig.open();
    let names = rig.disk.list().unwrap();
    for (name, _) in [&names[0], &names[names.len() - 1]] {
        rig.disk.overwrite(name, 0, &[0xff; 64]);
    }
    assert_eq!(store.scrub(None, 1024).await.unwrap().faults.len(), 2);
    blocks.retain(|block| block.entry(&store).is_some());
    drop(store);
    rig.open().shrink().unwrap();
    read_all(&rig, &blocks).await;
    assert_eq!(rig.open_with(&mut |_| kvkeep_tiers::nvme::EntryDecision::Yes).1.quarantined, 1);
}
